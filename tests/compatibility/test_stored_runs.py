"""Runs that earlier releases stored: the current code reads and resumes them, and writes the same entries."""

import io
import json
import multiprocessing
import re
import shutil
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pandas as pd
import pytest
import torch
import write_counted_steps
import write_loops
import write_shared_replicas
import write_signs
import write_update_rules
from helpers import load_balancing
from helpers.forked_ranks import run_processes
from helpers.waiting import LIMIT
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import Tensor
from write_examples import EXAMPLES, RANKS, STORED, fit

from lightning_gossip import LocalSGD
from lightning_gossip.__main__ import main
from lightning_gossip.exchange.asynchronous.exchange import AsynchronousExchange
from lightning_gossip.tools.event_files import read_run
from lightning_gossip.tools.report.traffic import COUNTED

ARCHIVES = {
    path.stem.removeprefix("runs_"): zipfile.ZipFile(io.BytesIO(path.read_bytes()))  # a fork shares no file position
    for path in STORED.glob("runs_*.zip")
}
RUNS = sorted({Path(version, name.split("/")[0]) for version, files in ARCHIVES.items() for name in files.namelist()})
BY_CLOCK = [run for run in RUNS if EXAMPLES[run.name].by_clock]
REPEATABLE = [run for run in RUNS if run not in BY_CLOCK]
KEY = "lightning_gossip"
VAL_LOSS = -8.0741043
"""The final validation loss of the example `gossip`, equal in all releases."""
TOTAL_BYTES = {"0.13.0": 2169, "0.14.0": 1887, "0.15.0": 1887}
"""The mean of its ranks' last `gossip/total_bytes_sent`, in the releases that log it."""


def unpack(run, folder):
    """Extract a stored run below ``folder``, and return its folder."""
    files = ARCHIVES[run.parent.name]
    files.extractall(folder / run.parent, [name for name in files.namelist() if name.startswith(f"{run.name}/")])
    return folder / run


def stored_end(run):
    return torch.load(io.BytesIO(ARCHIVES[run.parent.name].read(f"{run.name}/end.pt")), weights_only=True)


def exchanges_within_steps():
    """Make asynchronous ranks wait for their exchanges. Six quick steps can end before one has a distance to log."""
    both, begin_step = multiprocessing.Barrier(RANKS), AsynchronousExchange.begin_step

    def begin_and_wait(exchange):
        both.wait(LIMIT)
        begin_step(exchange)
        for _ in ("requested", "answered"):
            both.wait(LIMIT)
            exchange._partners._await_settled()

    return mock.patch.object(AsynchronousExchange, "begin_step", begin_and_wait)


@pytest.mark.forks
@pytest.mark.cases(
    "0.1.0/gossip", "0.2.0/asynchronous", "0.3.0+83a04ab/diloco_int4", "0.3.0+6b72598/downpour", "0.3.0+dfcd5c7/dealt"
)
@pytest.mark.parametrize("run", RUNS, ids=Path.as_posix)
def test_training_resumes_from_a_stored_checkpoint(run: Path, tmp_path: Path) -> None:
    """Each rank starts with its own replica, ends bit for bit like the stored run, and writes the same entries.

    If the clock starts the rounds, no two runs end alike: each rank must then start with all tensors that it saved.
    """
    before = unpack(run, tmp_path / "before")
    with exchanges_within_steps():
        ranks = fit(tmp_path, run.name, before / "middle.ckpt")
    # checked now, because the ranks of a later fit with load balancing cannot wait for each other in every step
    distances = {(rank, "gossip/partner_distance") for rank in range(RANKS) if run.name == "asynchronous"}
    assert not distances or distances <= run_folder(tmp_path)["tags"]
    saved, replicas = load(before / "middle.ckpt")
    for seen, replica in zip(ranks, replicas, strict=True):
        own = replica["state_dict"].items()
        begun = {name: saved["state_dict"][name] if value is None else value for name, value in own}
        equal(run, seen["begun"], begun)
    if run in BY_CLOCK:
        for seen, held in zip(ranks, torch.load(before / "saved.pt", weights_only=True), strict=True):
            equal(run, {place: seen["resumed"][place] for place in held}, held)
        equal(run, ranks[0]["consensus"], ranks[1]["consensus"])
        return  # the entries and tags depend on where the last round was
    check_end(run, ranks)
    if run.name != "dealt" and any("dealing" in each[KEY] for each in (saved, *replicas)):
        # the program has a hook in each step, so it now has a queue only if it asks for one
        check_end(run, fit(tmp_path := tmp_path / "on demand", run.name, before / "middle.ckpt", load_balancing=True))
    written, written_replicas = load(tmp_path / "1.ckpt")
    for each in (saved, *replicas):
        each[KEY].get("dealing", {}).pop("validated", None)  # now follows from the batches that are left
        each[KEY].pop("content", None)  # a container without tensors now has one hash, and had one for each value
        references = each[KEY].get("references", {})
        for place in [place for place, value in references.items() if "data_order" in f"{place} {value}"]:
            del references[place]  # these differ between the middle of an epoch and its end
    assert list(lost(saved[KEY], written[KEY])) == []
    for each in replicas:
        each[KEY].pop("shared", None)  # now among the "references"
        each[KEY]["state"].pop("earlier_defaults", None)  # now the script names DiLoCo's arguments
    assert list(lost([each[KEY] for each in replicas], [each[KEY] for each in written_replicas])) == []
    assert run_folder(before)["files"] <= run_folder(tmp_path)["files"]
    at_times = {(rank, "gossip/partner_step_lag") for rank in range(RANKS)}  # only if the logged step had a peer
    assert run_folder(before)["tags"] - at_times - distances <= run_folder(tmp_path)["tags"]
    gone = lost(run_folder(before)["metadata"], run_folder(tmp_path)["metadata"])
    assert [place for place in gone if not place.endswith("/dealt")] == []  # now `load_balancing`


@pytest.mark.forks
@pytest.mark.cases("gossip")
@pytest.mark.parametrize("example", sorted({run.name for run in REPEATABLE}))
def test_training_from_scratch_ends_with_the_model_of_every_release(example: str, tmp_path: Path) -> None:
    ranks = fit(tmp_path, example)
    for run in REPEATABLE:
        if run.name == example:
            check_end(run, ranks)


@pytest.mark.forks
@pytest.mark.cases("0.2.0/elastic_gossip")
@pytest.mark.parametrize("run", [run for run in REPEATABLE if EXAMPLES[run.name].by_step], ids=Path.as_posix)
def test_resumed_replicas_end_as_the_stored_replicas(run: Path, tmp_path: Path) -> None:
    before = unpack(run, tmp_path / "before")
    ranks = fit(tmp_path, run.name, before / "middle.ckpt", evaluate="replica")
    end = stored_end(run)
    for seen, replica in zip(ranks, end["replicas"], strict=True):
        equal(run, seen["replica"], replica)


@pytest.mark.forks
@pytest.mark.cases("auto-None", "downpour-None", "asynchronous-True")
@pytest.mark.parametrize("on_demand", [None, True])
@pytest.mark.parametrize("scheme", write_counted_steps.SCHEMES)
def test_a_save_in_mid_epoch_resumes_with_the_rows_that_it_has_left(scheme, on_demand, tmp_path):
    """The program counts steps, and had its load balancing by default when it was saved."""
    shutil.unpack_archive(STORED / "counted_steps_83a04ab.zip", tmp_path)
    before = [row for rows in json.loads((tmp_path / scheme / "trained.json").read_text()) for row in rows]
    ranks = write_counted_steps.train(tmp_path, scheme, tmp_path / scheme / "step=15.ckpt", load_balancing=on_demand)
    rows = list(range(write_counted_steps.ROWS))
    assert sorted([*before, *load_balancing.samples(ranks, 0)]) == rows
    assert load_balancing.samples(ranks, 1) == rows
    load_balancing.alike(ranks)


@pytest.mark.forks
@pytest.mark.cases("gossip-6b72598", "local_sgd-83a04ab", "diloco-6b72598")
@pytest.mark.parametrize(
    "version", ["6b72598", "83a04ab", "fc192f1", "b0994f0f", "0.12.0", "0.13.0", "0.14.0", "0.15.0"]
)
@pytest.mark.parametrize("kind", write_loops.LOOPS)
def test_a_plain_loop_resumes_from_a_stored_checkpoint(kind: str, version: str, tmp_path: Path) -> None:
    shutil.unpack_archive(STORED / f"loops_{version}.zip", tmp_path)
    ended = write_loops.train(tmp_path, kind, resume=True)
    torch.testing.assert_close(ended, torch.load(tmp_path / f"{kind}.pt", weights_only=True), rtol=0, atol=0)


@pytest.mark.forks
@pytest.mark.cases("outer_int4-b0994f0f")
@pytest.mark.parametrize("version", ["b0994f0f", "0.12.0", "0.13.0", "0.14.0", "0.15.0"])
@pytest.mark.parametrize("kind", write_loops.ROUNDED)
def test_an_outer_step_in_flight_with_rounded_snapshots_resumes(kind: str, version: str, tmp_path: Path) -> None:
    shutil.unpack_archive(STORED / f"loops_{version}.zip", tmp_path)
    ended = write_loops.train(tmp_path, kind, resume=True)
    torch.testing.assert_close(ended, torch.load(tmp_path / f"{kind}.pt", weights_only=True), rtol=1e-12, atol=0)


def check_end(run: Path, ranks: list[dict[str, dict[str, Tensor]]]) -> None:
    end = stored_end(run)
    for seen in ranks:
        equal(run, seen["consensus"], end["consensus"])


def equal(run: Path, one: dict[str, Tensor], other: dict[str, Tensor]) -> None:
    rtol = 1e-12 if EXAMPLES[run.name].rounds else 0
    torch.testing.assert_close(one, other, rtol=rtol, atol=0, msg=lambda text: f"{run}: {text}")


def load(path: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return a checkpoint and its replica files, whose paths must be the same in all releases."""
    checkpoint = torch.load(path, weights_only=True)
    replicas = path.with_name(f"{path.name}.replicas") / checkpoint[KEY]["save_id"]
    return checkpoint, [torch.load(replicas / f"rank_{rank}.pt", weights_only=True) for rank in range(RANKS)]


def run_folder(folder: Path) -> dict[str, Any]:
    """Return the contents of ``folder/version_0``: its files, the tags of each rank, and ``metadata.json``."""
    version = folder / "version_0"
    names = {str(path.relative_to(version)) for path in version.rglob("*") if path.is_file()}
    events = {rank: EventAccumulator(str(version / f"rank_{rank}")).Reload() for rank in range(RANKS)}
    return {
        "files": {re.sub(r"tfevents\..*", "tfevents", name) for name in names},
        "tags": {(rank, tag) for rank, of_rank in events.items() for tag in of_rank.Tags()["scalars"]},
        "metadata": json.loads((version / "metadata.json").read_text()),
    }


def lost(old: Any, new: Any, place: str = "") -> Iterator[str]:
    """Yield the entries of ``old`` that are missing or have another type in ``new``; None may have become anything."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old:
            found = name in new or str(name).isdigit()  # a rank, which may have no entry yet
            yield from lost(old[name], new.get(name), f"{place}/{name}") if found else (f"{place}/{name}",)
    elif isinstance(old, list) and isinstance(new, list):
        for number, (one, other) in enumerate(zip(old, new, strict=False)):
            yield from lost(one, other, f"{place}/{number}")
    elif isinstance(old, Tensor) and isinstance(new, Tensor):
        yield from (place,) if old.dtype != new.dtype else ()
    elif old is not None and new is not None and type(old) is not type(new):
        yield place


def test_lost_entries_are_reported() -> None:
    old = {"a": [{"b": 1, "c": None}], "d": torch.zeros(2), "0": 3}
    assert list(lost(old, {"a": [{"b": 2, "c": 1}, {}], "d": torch.ones(3), "e": 4})) == []
    assert list(lost(old, {"a": [{"b": "1"}], "d": torch.zeros(2).double()})) == ["/a/0/b", "/a/0/c", "/d"]


def test_the_report_reads_run_folders(tmp_path: Path) -> None:
    runs = [unpack(run, tmp_path / "stored") for run in RUNS]
    folders = [str(run) for run in runs if run.name == "gossip"]
    assert main(["report", *folders, "--out", str(tmp_path)]) == 0
    for _, row in pd.read_csv(tmp_path / "summary.csv").iterrows():
        assert (row["strategy"], row["evaluated"], row["ranks"], row["updates"]) == (
            "GossipStrategy",
            "consensus",
            2,
            18,
        )
        assert row["val_loss"] == pytest.approx(VAL_LOSS)
        assert row["exchange_bytes_per_rank"] == 320
        version = row["run"].partition("/")[0]
        assert row["bytes_sent_per_rank"] == (TOTAL_BYTES[version] if row["traffic_is"] == COUNTED else 160)
    assert all(len(read_run(run / "version_0").ranks) == RANKS for run in runs)


@pytest.mark.forks
@pytest.mark.cases("shards-6b72598")
@pytest.mark.parametrize("version", ["dfcd5c7", "6b72598", "83a04ab", "fc192f1"])
@pytest.mark.parametrize("kind", write_shared_replicas.KINDS)
def test_replicas_of_two_ranks_resume_from_a_stored_checkpoint(kind: str, version: str, tmp_path: Path) -> None:
    """Their files leave out the frozen layer, and what the replica's first rank has.

    Processors differ in the last bits of float64 here. Every gradient is far above that, so AdamW does not amplify it.
    """
    shutil.unpack_archive(STORED / f"shared_replicas_{version}.zip", tmp_path)
    ended = write_shared_replicas.train(tmp_path, kind, ckpt_path=tmp_path / kind / "epoch=0.ckpt")
    torch.testing.assert_close(ended, torch.load(tmp_path / f"{kind}.pt"), rtol=1e-9, atol=0)


@pytest.mark.forks
def test_a_stored_sign_compressed_round_in_flight_is_applied_as_it_was_sent(tmp_path):
    shutil.unpack_archive(STORED / "signs_fc192f1.zip", tmp_path)
    stored = torch.load(tmp_path / "loop.pt", weights_only=True)

    def body(rank):
        with LocalSGD(module := write_signs.Pulled(), **write_signs.COMPRESSED) as replicas:
            module.load_state_dict(stored[rank]["before"])
            replicas.load_state_dict(stored[rank]["state"])
            return write_signs.after_the_round(replicas, module)

    for replica, saved in zip(run_processes(tmp_path, 2, body), stored, strict=True):
        assert (saved["after"]["layer.weight"] - saved["before"]["layer.weight"]).abs().max() > 1e-2
        torch.testing.assert_close(replica, saved["after"], rtol=0, atol=1e-6)  # processors may fuse operations


@pytest.mark.forks
def test_a_stored_fit_with_sign_compression_resumes_with_its_residuals(tmp_path):
    shutil.unpack_archive(STORED / "signs_fc192f1.zip", before := tmp_path / "before")
    ranks = write_signs.fit(tmp_path, epochs=2, ckpt_path=before / "saved.ckpt")
    for rank, held in zip(ranks, torch.load(before / "saved.pt", weights_only=True), strict=True):
        torch.testing.assert_close({place: rank["resumed"][place] for place in held}, held, rtol=0, atol=0)
    torch.testing.assert_close(ranks[0]["state"], ranks[1]["state"], rtol=0, atol=0)
    assert (
        ranks[0]["state"]["layer.weight"].mean() > load(before / "saved.ckpt")[0]["state_dict"]["layer.weight"].mean()
    )


def update_rules() -> Iterator[tuple[str, str]]:
    """Yield the version and the case of each run that `write_update_rules.py` has stored."""
    for archive in sorted(STORED.glob("update_rules_*.zip")):
        for case in sorted(each.name for each in zipfile.Path(io.BytesIO(archive.read_bytes())).iterdir()):
            yield archive.stem.removeprefix("update_rules_"), case


@pytest.mark.forks
@pytest.mark.cases("70a2a8e-gossip", "70a2a8e-mean_orthogonalize", "0.9.0-mean_int4", "3c81d7d-mean", "0.11.0-mean")
@pytest.mark.parametrize(("version", "case"), list(update_rules()))
def test_stored_runs_with_orthogonalize_or_the_mean_resume(version, case, tmp_path):
    shutil.unpack_archive(STORED / f"update_rules_{version}.zip", tmp_path)
    ranks = write_update_rules.fit(tmp_path, case, ckpt_path=tmp_path / case / "saved.ckpt")
    before = write_update_rules.loss(load(tmp_path / case / "saved.ckpt")[0]["state_dict"])
    for rank, stored in zip(ranks, torch.load(tmp_path / case / "ranks.pt", weights_only=True), strict=True):
        resumed = {place: rank["resumed"][place] for place in stored["saved"]}
        torch.testing.assert_close(resumed, stored["saved"], rtol=0, atol=0, check_dtype=False)
        assert write_update_rules.loss(rank["state"]) < 0.9 * before
        # with the mean, timing decides the order of the pushes; and the rule of d54d805 had no damping yet
        if not case.startswith("mean") and version != "d54d805":
            torch.testing.assert_close(rank["state"], stored["state"], rtol=0, atol=1e-4)
