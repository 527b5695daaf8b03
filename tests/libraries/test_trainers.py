"""Trainers that are built on Hugging Face's, and streams of `datasets`, beside DDP.

They need `pip install -e '.[dev,libraries]'`, and no network. Tests whose library is missing are skipped.
"""

import json
import os

import pytest
import torch
import torch.distributed as dist
from helpers.hugging_face_trainers import (
    AS_DDP,
    assert_equal,
    assert_same_change,
    made,
    mean_after_every_update,
    on,
    run_ranks,
    state_of,
    texts,
    trainer_of,
    transformers,
)

from lightning_gossip import LocalSGD, ReplicaCallback, RunStopped

datasets = pytest.importorskip("datasets")

pytestmark = [pytest.mark.forks, pytest.mark.soak]

WORDS = ["<pad>", "<end>", *"abcdefghijklmn"]
QUIET = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "bf16": False, "dataloader_pin_memory": False}


def tokenizer():
    import tokenizers

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: k for k, word in enumerate(WORDS)}, "<pad>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>")


def llama():
    transformers.set_seed(1)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(WORDS), pad_token_id=0, bos_token_id=1, eos_token_id=1, **sizes)
    return transformers.LlamaForCausalLM(config)


def trl_trainer(trl, name, folder, callbacks, **settings):
    letters = WORDS[2:] * 2
    prompts = {"prompt": [f"{one} {other}" for one, other in zip(letters[:16], letters[3:], strict=False)]}
    generating = {"num_generations": 4, "max_completion_length": 4, "beta": 0.0}
    reward = {"reward_funcs": lambda completion_ids, **_: [float(sum(ids)) for ids in completion_ids]}
    columns, own, parts = {
        "SFT": ({"completion": [" a" * (1, 30)[k % 3 == 0] for k in range(16)]}, {}, {}),
        "DPO": ({"chosen": [" a b"] * 16, "rejected": [" c"] * 16}, {}, {"ref_model": llama()}),
        "GRPO": ({}, generating, reward),
        "RLOO": ({}, generating, reward),
    }[name]
    settings = {"max_steps": 3, "per_device_train_batch_size": 2} | AS_DDP | QUIET | own | settings
    return getattr(trl, f"{name}Trainer")(
        llama(),
        args=getattr(trl, f"{name}Config")(str(folder), **settings),
        train_dataset=datasets.Dataset.from_dict(prompts | columns),
        processing_class=tokenizer(),
        callbacks=callbacks,
        **parts,
    )


def import_trl(name):
    trl = pytest.importorskip("trl")
    getattr(trl, f"{name}Trainer")  # once, and not again in each fork
    return trl


@pytest.mark.parametrize("name", ["SFT", "DPO", "GRPO", "RLOO"])
def test_trainers_of_trl_equal_ddp(tmp_path, name):
    trl = import_trl(name)

    def body(rank):
        trained = []
        for callbacks in (mean_after_every_update(), []):
            (trainer := trl_trainer(trl, name, tmp_path, callbacks)).train()
            trained.append(state_of(trainer.model))
        assert_same_change(*trained, state_of(llama()))

    run_ranks(tmp_path, body)


@pytest.mark.parametrize("name", ["SFT", "DPO"])
def test_independent_processes_of_trl_have_no_collective_in_a_step(tmp_path, name):
    trl = import_trl(name)

    def collectives(independent):
        counts = []
        count = on(on_step_end=lambda *_: counts.append(dist.group.WORLD._get_sequence_number_for_group()))
        callback = ReplicaCallback(LocalSGD, period=50, independent=independent)
        (trainer := trl_trainer(trl, name, tmp_path, [callback, count])).train()
        return counts[2] - counts[1], state_of(trainer.model)

    (some, none, one), (_, _, other) = run_ranks(tmp_path, lambda rank: (collectives(False)[0], *collectives(True)))
    assert some > none == 0
    assert_equal(one, other)


@pytest.mark.parametrize("name", ["SFT", "DPO"])
def test_unequal_accumulation_in_trl_needs_independent_processes(tmp_path, name):
    trl = import_trl(name)

    def body(rank):
        def train(independent):
            callback = ReplicaCallback(LocalSGD, period=2, independent=independent)
            trainer = trl_trainer(trl, name, tmp_path, [callback], gradient_accumulation_steps=(3, 1)[rank])
            trainer.train()
            return trainer.state.epoch, state_of(trainer.model)

        # a slower rank hears of the other's error before it makes its own call
        with pytest.raises(
            (ValueError, RunStopped), match=r"makes a collective in each batch.*`independent=True`"
        ) as refusal:
            train(independent=False)
        return refusal.type, train(independent=True)

    errors, ((epoch, one), (same, other)) = zip(*run_ranks(tmp_path, body), strict=True)
    assert ValueError in errors
    assert epoch == same == 1.5  # three steps take 8 of the 16 rows each
    assert_equal(one, other)


def test_what_grpo_cannot_do_is_refused(tmp_path):
    trl = import_trl("GRPO")

    def body(rank):
        with pytest.raises(ValueError, match="cannot use `GRPOTrainer` with `independent` or `min_replicas`"):
            trl_trainer(trl, "GRPO", tmp_path, [ReplicaCallback(LocalSGD, min_replicas=1)])
        with pytest.raises(ValueError, match=r"`GRPOTrainer` needs equal batch sizes and accumulation, got \[2, 4\]"):
            trl_trainer(
                trl, "GRPO", tmp_path, [ReplicaCallback(LocalSGD)], per_device_train_batch_size=2 + 2 * rank
            ).train()

    run_ranks(tmp_path, body)


def test_a_stream_from_files_of_unequal_size_equals_ddp(tmp_path):
    rows = [json.dumps({name: values.tolist() for name, values in text.items()}) for text in texts()]
    files = [tmp_path / "long.jsonl", tmp_path / "short.jsonl"]
    for file, some in zip(files, (rows[:32], rows[32:]), strict=True):
        file.write_text("\n".join(some))

    def read(files):
        yield from (json.loads(line) for file in files for line in file.read_text().splitlines())

    def train(*callbacks):
        stream = datasets.IterableDataset.from_generator(read, gen_kwargs={"files": files})
        assert stream.num_shards == 2
        data = {"train_dataset": stream, "eval_dataset": stream}
        trainer = trainer_of(tmp_path, *callbacks, data=data, max_steps=10, eval_strategy="epoch", **AS_DDP)
        trainer.train()
        return next(log["eval_loss"] for log in trainer.state.log_history if "eval_loss" in log), state_of(
            trainer.model
        )

    def body(rank):
        with pytest.warns(UserWarning, match="Process 0 sends the others every batch of an iterable evaluation set"):
            loss, trained = train(*mean_after_every_update())
        ddp_loss, expected = train()
        assert_same_change(trained, expected, state_of(made()))
        callback = ReplicaCallback(LocalSGD, period=1000, independent=True)
        alone_loss, alone = train(callback, on(on_step_end=lambda *_: callback.replicas.adopt_consensus()))
        assert_same_change(alone, expected, state_of(made()))
        assert [loss, alone_loss] == pytest.approx([ddp_loss] * 2, rel=1e-5)

    run_ranks(tmp_path, body)


def test_sentence_transformers_make_ddps_steps_with_an_odd_number_of_batches(tmp_path):
    library = pytest.importorskip("sentence_transformers")
    from sentence_transformers.sentence_transformer import losses, modules

    def model():
        torch.manual_seed(0)
        embedding = modules.StaticEmbedding(tokenizer(), embedding_dim=8)
        return library.SentenceTransformer(modules=[embedding], device="cpu")

    def train(*callbacks, rows=2):
        pairs = {"anchor": (WORDS[2:] * 2)[:22], "positive": (WORDS[3:] * 2)[:22]}
        settings = AS_DDP | QUIET | {"per_device_train_batch_size": rows, "num_train_epochs": 3}
        trainer = library.SentenceTransformerTrainer(
            trained := model(),
            library.SentenceTransformerTrainingArguments(str(tmp_path), **settings),
            train_dataset=datasets.Dataset.from_dict(pairs),
            loss=losses.MultipleNegativesRankingLoss(trained),
            callbacks=list(callbacks),
        )
        trainer.train()
        return trainer.state.global_step, state_of(trained)

    def with_group(rank):
        (steps, trained), (ddp_steps, expected) = train(*mean_after_every_update()), train()
        assert_same_change(trained, expected, state_of(model()))
        return steps, ddp_steps, train(ReplicaCallback(LocalSGD, period=2), rows=2 + 3 * rank)[0]

    assert run_ranks(tmp_path, with_group) == [(15, 15, 9)] * 2
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def with_store(rank):
        dist.destroy_process_group()
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            del os.environ[name]
        place = {"store": dist.TCPStore("127.0.0.1", store.port), "rank": rank, "world_size": 2, "min_replicas": 1}
        return train(ReplicaCallback(LocalSGD, period=2, **place))[0]

    assert run_ranks(tmp_path, with_store) == [15, 15]
