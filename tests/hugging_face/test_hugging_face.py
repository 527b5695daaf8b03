"""Replicas in Hugging Face's Trainer."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.forked_ranks import fork
from helpers.hugging_face_trainers import (
    assert_equal,
    loss_of,
    made,
    run_ranks,
    state_of,
    texts,
    trainer_of,
    transformers,
)
from torch import Tensor, nn
from torch.distributed import TCPStore

import lightning_gossip
from lightning_gossip import DiLoCo, Gossip, LocalSGD

peft = pytest.importorskip("peft")

pytestmark = pytest.mark.forks


def test_a_training_equals_a_plain_loop(tmp_path: Path) -> None:
    """Of the 20 batches of an epoch, each rank takes every second one, and makes an update with two of them."""

    def body(rank: int) -> Any:
        settings = {"gradient_accumulation_steps": 2, "num_train_epochs": 2, "optim": "sgd", "max_grad_norm": 0}
        order = {"in_order": True, "lr_scheduler_type": "constant", "save_strategy": "no"}
        trainer = trainer_of(tmp_path, lightning_gossip.ReplicaCallback(LocalSGD, period=3), **settings, **order)
        trainer.train()

        model, rows = made(), torch.stack([text["input_ids"] for text in texts()])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        batches = list(rows.split(2))[rank::2] * 2
        with LocalSGD(model, period=3) as replicas:
            while batches:
                with replicas.step():
                    for batch in (batches.pop(0), batches.pop(0)):
                        (model(input_ids=batch, labels=batch).loss / 2).backward()
                    optimizer.step()
                    optimizer.zero_grad()
            replicas.adopt_consensus()
        return trainer.state.global_step, state_of(trainer.model), state_of(model)

    [(steps, one, expected), (_, other, _)] = run_ranks(tmp_path, body)
    assert steps == 10
    assert_equal(one, other)
    for name, value in expected.items():
        torch.testing.assert_close(one[name], value)
    assert not torch.equal(one["transformer.wte.weight"], state_of(made())["transformer.wte.weight"])


def test_a_checkpoint_has_the_evaluated_model_and_continues_exactly(tmp_path: Path) -> None:
    """It is saved in the middle of the second epoch, while a round is in flight."""

    def body(rank: int) -> Any:
        callback = lightning_gossip.ReplicaCallback(LocalSGD, period=4, delay=3)
        settings = {"num_train_epochs": 2, "save_steps": 7, "eval_strategy": "steps", "eval_steps": 7}
        trained = []
        for folder in (None, str(tmp_path / "out" / "checkpoint-14")):
            trainer = trainer_of(tmp_path / "out", callback, model=made(dropout=0.1), **settings)
            trainer.train(resume_from_checkpoint=folder)
            trained.append(state_of(trainer.model))
        return *trained, trainer.state.log_history

    results = run_ranks(tmp_path, body)
    for unbroken, resumed, _ in results:
        assert_equal(unbroken, resumed)
        assert_equal(unbroken, results[0][0])
    [evaluated] = [entry["eval_loss"] for entry in results[0][2] if entry["step"] == 7 and "eval_loss" in entry]
    saved = transformers.GPT2LMHeadModel.from_pretrained(tmp_path / "out" / "checkpoint-7")
    assert loss_of(saved) == pytest.approx(evaluated, rel=1e-6)


@pytest.mark.long
def test_the_best_adapter_is_loaded_on_all_ranks_after_early_stopping(tmp_path: Path) -> None:

    def body(rank: int) -> Any:
        model = peft.get_peft_model(made(), peft.LoraConfig(r=2, target_modules=["c_attn"], init_lora_weights=False))
        settings = {"max_steps": 50, "learning_rate": 3.0, "lr_scheduler_type": "constant", "save_only_model": True}
        when = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True}
        callbacks = (
            lightning_gossip.ReplicaCallback(Gossip, period=2),
            transformers.EarlyStoppingCallback(early_stopping_patience=2),
        )
        # as on two nodes without a common folder
        trainer = trainer_of(tmp_path / str(rank), *callbacks, model=model, **settings, **when)
        trainer.train()
        return trainer.state.global_step, trainer.state.best_metric, state_of(model), loss_of(model)

    [(steps, best, one, loss), (_, _, other, _)] = run_ranks(tmp_path, body)
    assert steps < 50
    assert loss == pytest.approx(best, rel=1e-6)
    assert_equal(one, other)
    [folder] = {path.parent for path in (tmp_path / "0").glob(f"checkpoint-{steps - 4}/adapter_config.json")}
    assert loss_of(peft.PeftModel.from_pretrained(made(), folder)) == pytest.approx(best, rel=1e-6)
    assert not list((tmp_path / "1").rglob("*.safetensors"))


@pytest.mark.cases("on_prediction_step")
@pytest.mark.parametrize("event", ["on_pre_optimizer_step", "on_prediction_step"])
def test_an_exception_ends_the_other_process_with_its_cause(tmp_path: Path, event: str) -> None:
    def fail(args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.global_step == 2 and args.process_index == 1:
            raise ValueError("boom")

    def body(rank: int) -> None:
        fault = transformers.TrainerCallback()
        setattr(fault, event, fail)
        callbacks = lightning_gossip.ReplicaCallback(DiLoCo, period=2), fault
        trainer_of(tmp_path, *callbacks, eval_strategy="steps", eval_steps=2, save_strategy="no").train()

    other, failed = run_ranks(tmp_path, body, expect_errors=True)
    assert failed.splitlines()[-1] == "ValueError: boom"
    assert "RunStopped" in other.splitlines()[-1]
    assert "ValueError: boom" in other.splitlines()[-1]


@pytest.mark.long
def test_a_replica_may_have_several_processes(tmp_path: Path) -> None:
    """Two processes with one row in each batch make the same updates as one with two rows."""
    settings = {"in_order": True, "gradient_accumulation_steps": 2, "optim": "sgd"}
    settings |= {"max_steps": 6, "save_strategy": "no", "ddp_find_unused_parameters": False}

    def trained(ranks: int, rows: int) -> list[dict[str, Tensor]]:
        def body(rank: int) -> dict[str, Tensor]:
            callback = lightning_gossip.ReplicaCallback(LocalSGD, period=3, replica_size=ranks // 2)
            trainer = trainer_of(tmp_path, callback, per_device_train_batch_size=rows, **settings)
            trainer.train()
            return state_of(trainer.model)

        return run_ranks(tmp_path, body, ranks)

    expected = trained(ranks=2, rows=2)[0]
    for state in trained(ranks=4, rows=1):
        torch.testing.assert_close(state, expected)


def test_a_healed_replica_has_a_new_optimizer_state(tmp_path: Path) -> None:
    class Fault(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            if state.global_step == 2 and args.process_index == 1:
                model.transformer.wte.weight.grad.fill_(torch.nan)

    def body(rank: int) -> Any:
        callback = lightning_gossip.ReplicaCallback(Gossip, nonfinite="heal")
        trainer = trainer_of(tmp_path, callback, Fault(), max_steps=6, save_strategy="no")
        trainer.train()
        weight = trainer.model.transformer.wte.weight
        return all(value.isfinite().all() for value in (weight, *trainer.optimizer.state[weight].values()))

    assert all(run_ranks(tmp_path, body))


def test_misuse_is_refused(tmp_path: Path) -> None:
    def body(rank: int) -> None:
        callback = lightning_gossip.ReplicaCallback
        for kind, options, error in (
            (nn.Linear, {}, "must be `Gossip`"),
            (Gossip, {"state": dict}, "not take `state`"),
            (Gossip, {"independent": 1}, "`independent` must be True or False, got 1"),
            (Gossip, {"independent": False, "min_replicas": 1}, "must be True with `min_replicas`"),
        ):
            with pytest.raises(ValueError, match=error):
                callback(kind, **options)
        for settings in (
            {"auto_find_batch_size": True},
            {"accelerator_config": {"use_seedable_sampler": False}},
        ):
            with pytest.raises(ValueError, match="`ReplicaCallback` "):
                trainer_of(tmp_path, callback(Gossip), **settings)
        model = made()
        model.hf_device_map = {"transformer": "cpu", "lm_head": "disk"}
        model.lm_head = nn.Linear(8, 32, device="meta")
        with pytest.raises(ValueError, match=r"`device_map` put it on \['cpu', 'meta'\]"):
            trainer_of(tmp_path, callback(Gossip), model=model)
        arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to=[])
        arguments._n_gpu = 2
        with pytest.raises(ValueError, match=r"this one sees 2\. Set `CUDA_VISIBLE_DEVICES`"):
            transformers.Trainer(made(), arguments, callbacks=[callback(Gossip)])
        trainer = trainer_of(tmp_path)
        trainer.add_callback(callback(Gossip))
        with pytest.raises(RuntimeError, match=r"Pass it to the constructor: `callbacks=\[…\]`"):
            trainer.train()
        with pytest.raises(ValueError, match="cannot use `dispatch_batches` with `independent`"):
            trainer_of(tmp_path, callback(Gossip, independent=True), accelerator_config={"dispatch_batches": True})
        trainer = trainer_of(tmp_path, callback(Gossip))
        dist.destroy_process_group()
        with pytest.raises(RuntimeError, match="Start the script with `torchrun"):
            trainer.train()

    run_ranks(tmp_path, body, 1)


@pytest.mark.faults
def test_a_killed_process_returns(tmp_path: Path) -> None:
    """The processes have no process group. They train until the evaluation after the second one's return."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    class UntilReturned(transformers.TrainerCallback):
        lost = False

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 5 and args.process_index == 1 and not (tmp_path / "killed").exists():
                (tmp_path / "killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)

        def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            self.lost = self.lost or len(callback.replicas.members) == 1 or callback.replicas.given is not None
            control.should_training_stop = self.lost and len(callback.replicas.members) == 2

    def train(rank: int) -> None:
        nonlocal callback
        torch.set_num_threads(1)
        place = {"store": TCPStore("127.0.0.1", store.port), "rank": rank, "world_size": 2, "min_replicas": 1}
        callback = lightning_gossip.ReplicaCallback(LocalSGD, period=2, **place)
        settings = {"max_steps": 100_000, "eval_strategy": "steps", "eval_steps": 10, "save_steps": 10}
        trainer = trainer_of(tmp_path / "out", callback, UntilReturned(), save_total_limit=1, **settings)
        trainer.train()
        torch.save((trainer.state.global_step, state_of(trainer.model)), tmp_path / f"rank_{rank}.pt")

    def become(rank: int) -> None:
        if rank == 1 and (first := os.fork()):
            os.waitpid(first, 0)
        train(rank)

    callback: Any = None
    assert fork(become, 2) == [0, 0]
    [(steps, one), (same, other)] = [torch.load(tmp_path / f"rank_{rank}.pt") for rank in range(2)]
    assert steps == same
    assert_equal(one, other)


@pytest.mark.long
def test_an_optimizer_with_weights_for_evaluation_trains_as_without_evaluations(tmp_path: Path) -> None:
    class Shifts(torch.optim.SGD):
        shift = 0.0

        def train(self, shift=0.0):
            for p in self.param_groups[0]["params"]:
                p.data += shift - self.shift
            self.shift = shift

        def eval(self):
            self.train(0.01)

    def train(**settings):
        callback = lightning_gossip.ReplicaCallback(LocalSGD, period=4)
        trainer = trainer_of(tmp_path, callback, max_steps=7, save_strategy="no", **settings)
        trainer.optimizer = Shifts(trainer.model.parameters(), 0.1)
        trainer.train()
        trainer.optimizer.train()
        return state_of(trainer.model)

    for without, evaluated in run_ranks(tmp_path, lambda rank: (train(), train(eval_strategy="steps", eval_steps=3))):
        torch.testing.assert_close(evaluated, without)
