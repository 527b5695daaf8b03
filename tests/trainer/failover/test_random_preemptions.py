"""The realistic script under a preemption that a seed draws. ``--soak`` runs 200 seeds."""

import random
from statistics import fmean

import pytest
import torch
from helpers.logged_curves import scalars
from preemption import RANKS, Preemption, run_preempted
from realistic import BATCH_SIZE, HELD_OUT, Classifier, Script, dataset, logged
from torch.utils.data import BatchSampler, DistributedSampler

pytestmark = [pytest.mark.forks, pytest.mark.faults]

OWN_PACE = ["local sgd, auto", "local sgd, auto", "diloco, auto", "downpour", "asynchronous"]
IN_STEP = ["elastic", "pull, period", "local sgd", "diloco, delay"]

AT_THE_START = ["setup", "on_fit_start", "on_validation_batch_end", "on_train_start", "on_save_checkpoint"]
IN_AN_EPOCH = [
    "on_train_epoch_start",
    "on_train_batch_start",
    "on_before_optimizer_step",
    "on_train_batch_end",
    "on_validation_start",
    "on_validation_batch_start",
    "on_validation_epoch_end",
    "on_validation_end",
    "on_train_epoch_end",
]
AT_THE_END = ["on_train_end", "on_test_batch_end", "on_test_epoch_end", "on_predict_batch_end", "on_predict_end"]


def batch_sizes_of_ddp(size, drop_last, ranks):
    return [len(batch) for batch in BatchSampler(DistributedSampler(range(size), ranks, 0), BATCH_SIZE, drop_last)]


def smallest_batch_of_ddp(size, drop_last):
    return min(min(batch_sizes_of_ddp(size, drop_last, ranks)) for ranks in (RANKS - 1, RANKS))


def draw(seed):
    rng = random.Random(seed)
    scheme, drop_last = rng.choice(OWN_PACE + IN_STEP), rng.random() < 0.5
    # BatchNorm fails on a single sample, also under DDP
    size = rng.choice([size for size in range(121, 168) if size % 24 and smallest_batch_of_ddp(size, drop_last) > 1])
    load_balancing = rng.choice([None, None, True, False]) if scheme in OWN_PACE else None
    hook = rng.choice(AT_THE_START + 2 * IN_AN_EPOCH + AT_THE_END)
    epoch = rng.randrange(2) if hook in IN_AN_EPOCH else None
    returns = None if hook in AT_THE_END else rng.choice([None, *range((epoch or 0) + 1, 3), 2])
    preemption = Preemption(rng.choice([0, 0, 1, 2]), hook, epoch, returns, late=rng.random() < 0.5)
    return Script(scheme, load_balancing, size, drop_last, workers=1), preemption


def check_batches(outcome, script, preemption):
    """Load balancing changes who trains a batch, not which batches exist."""
    smallest = smallest_batch_of_ddp(script.size, script.drop_last)
    assert min(len(batch["samples"]) for batch in outcome.events("batch")) >= smallest
    of_ddp = {ranks: len(batch_sizes_of_ddp(script.size, script.drop_last, ranks)) for ranks in (RANKS - 1, RANKS)}
    steps = [0] + [event["step"] for event in outcome.events("epoch", rank=(preemption.rank + 1) % RANKS)]
    [killed] = outcome.events("killed")
    # with load balancing, every epoch has the batches of the ranks that began to train
    has_trained = bool(outcome.events("batch", rank=preemption.rank, restarted=False))
    initial_ranks = RANKS if has_trained or steps[1] == of_ddp[RANKS] else RANKS - 1
    for epoch in set(range(script.epochs)) - {killed["epoch"], preemption.returns}:
        batches = [batch["samples"] for batch in outcome.events("batch", epoch=epoch)]
        samples = [sample for batch in batches for sample in batch]
        assert len(samples) - len(set(samples)) < RANKS, "only DDP's padding repeats samples"
        assert script.size - len(set(samples)) < (RANKS * BATCH_SIZE if script.drop_last else 1)
        ends = outcome.events("epoch", epoch=epoch)
        ranks = initial_ranks if ends[0]["balanced"] else len(ends)
        assert (steps[epoch + 1] - steps[epoch], len(batches)) == (of_ddp[ranks], ranks * of_ddp[ranks])


def check_reductions(outcome, script, preemption):
    """Every rank takes part in an epoch's reductions, and adds exactly the batches that it has trained."""
    counts, means = dict(logged(outcome.folder, "train_samples")), dict(logged(outcome.folder, "train_index"))
    [killed] = outcome.events("killed")
    for epoch in range(script.epochs):
        batches = outcome.events("batch", epoch=epoch)
        assert {batch["smoothing"] for batch in batches} == {0.1 / (1 + epoch)}
        samples = [sample for batch in batches for sample in batch["samples"]]
        if epoch == killed["epoch"] and counts[epoch] != len(samples):
            samples = [sample for batch in batches if batch["rank"] != preemption.rank for sample in batch["samples"]]
        assert (counts[epoch], means[epoch]) == (len(samples), pytest.approx(fmean(samples)))


def check_logs(outcome, script):
    """Both loggers have each step and each epoch once, and every validation has covered all samples."""
    folder, epochs = outcome.folder, list(range(script.epochs))
    steps = max(event["step"] for event in outcome.events("epoch"))
    assert [step for step, _ in logged(folder, "train_loss", "step")] == list(range(1, steps, 2))
    assert [epoch for epoch, _ in logged(folder, "train_auroc")] == epochs
    assert logged(folder, "val_indices") == [(epoch, sum(range(HELD_OUT))) for epoch in epochs]
    [board] = folder.glob("tensorboard/*")
    for name in ("train_loss", "train_auroc", "val_loss"):
        assert scalars(board, name) == logged(folder, name, "step")
    assert [file.read_text() for file in folder.glob("*/*/hparams.yaml")] == ["lr: 0.05\n"] * 2


def check_results(outcome, preemption):
    """The best checkpoint is the best one, and `test` and `predict` are complete or raise an error."""
    [(best, last, _)] = {(each["best"], each["last"], tuple(each["weights"])) for each in outcome.events("fitted")}
    assert torch.load(last)["global_step"] >= torch.load(best)["global_step"]
    features, labels, _ = dataset(HELD_OUT).tensors
    logits = Classifier.load_from_checkpoint(best).eval().net(features)
    loss = pytest.approx(torch.nn.functional.cross_entropy(logits, labels).item(), rel=1e-4)
    assert min(value for _, value in logged(outcome.folder, "val_loss")) == loss
    assert all(tested["test_loss"] == loss for tested in outcome.events("tested"))
    is_complete = preemption.hook != "on_test_batch_end"  # Lightning reduces the metrics before `on_test_epoch_end`
    assert [value for _, value in logged(outcome.folder, "test_loss")] == ([loss] if is_complete else [])
    predicted = sorted(sample for event in outcome.events("predicted") for sample in event["samples"])
    assert predicted == ([] if outcome.errors else list(range(HELD_OUT)))


@pytest.mark.parametrize(
    "seed",
    [
        200,
        pytest.param(201, marks=pytest.mark.long),
        *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(200)),
    ],
)
def test_a_preemption_loses_no_batches_ranks_or_output(tmp_path, seed):
    script, preemption = draw(seed)
    print(script, preemption)
    outcome = run_preempted(tmp_path, script, preemption)
    remaining = [rank for rank in range(RANKS) if rank != preemption.rank or preemption.returns]
    if preemption.hook.startswith(("on_test", "on_predict")):
        assert sorted(outcome.errors) == remaining
        assert all("results would be incomplete" in text for text in outcome.errors.values()), outcome.errors
    else:
        assert outcome.finished == remaining, "\n".join(outcome.errors.values())
    check_reductions(outcome, script, preemption)
    check_logs(outcome, script)
    check_results(outcome, preemption)
    check_batches(outcome, script, preemption)
