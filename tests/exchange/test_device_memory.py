"""What fits on a device alone fits as a replica; the host's memory is as predicted, and is checked at the start."""

import logging
from functools import partial

import pytest
import torch
from helpers.forked_ranks import run_processes
from helpers.on_device import on_device
from torch import nn

import lightning_gossip
from benchmarks import RESULTS
from benchmarks.memory.__main__ import DTYPES, FILE, SETUPS, WITH_ROOM
from benchmarks.memory.training import Layers, peaks
from benchmarks.shared.rows import read
from lightning_gossip import DiLoCoStrategy, ElasticGossipStrategy, LocalSGD, LocalSGDStrategy
from lightning_gossip.exchange import host_memory as footprint
from lightning_gossip.replica.writes import samples


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("setup", [name for name in SETUPS if name not in ("alone", *WITH_ROOM)])
def test_only_gossip_keeps_a_copy_of_the_model_on_a_full_device(setup, dtype, monkeypatch):
    monkeypatch.setattr(samples, "_ELEMENTS", 1)  # chunks are 512 times smaller here, and so is each parameter's sample
    module = Layers(64, 64, DTYPES[dtype])
    found = on_device(partial(peaks, *SETUPS[setup], module, has_room=False), traced=False)
    trained, pieces = sum(p.nbytes for p in module.parameters()), 16 * 4 * 2**11  # 64 MB with chunks of the real size
    limit = (5 if setup.startswith("gossip") else 4) * trained + pieces
    assert 4 * trained <= max(device for device, _ in found.values()) <= limit, found


def test_the_footprints_are_the_measured_ones():
    for row in read(RESULTS / FILE):
        name, arguments = SETUPS[row["setup"]]
        if name != "alone":
            scheme = getattr(lightning_gossip, f"{name}Strategy")(**arguments).scheme
            predicted = footprint.footprint(scheme.family, scheme.as_json(), DTYPES[row["dtype"]].itemsize)
            has_room = row["setup"] in WITH_ROOM
            on_gpu = 4 + predicted.device + has_room * predicted.movable
            assert float(row["device"]) == pytest.approx(on_gpu, abs=0.05), row
            for phase in () if has_room or "restarts" in arguments else ("training", "checkpoint"):
                assert float(row[f"host_{phase}"]) == pytest.approx(getattr(predicted, phase), rel=0.2, abs=0.5), row


@pytest.mark.forks
def test_host_memory_that_will_not_suffice_is_reported_at_the_start(tmp_path, monkeypatch, caplog):
    def start(rank):
        found = []
        for available in (10**9, 2 * 10**7):  # 6 times the 4 MB of the model are needed
            monkeypatch.setattr(footprint, "available_bytes", lambda available=available: available)
            with caplog.at_level(logging.WARNING), LocalSGD(nn.Linear(1000, 1000), period=2):
                found.append("of memory available" in caplog.text)
        return found

    assert run_processes(tmp_path, 2, start) == [[False, True]] * 2


def test_the_limit_of_a_container_or_job_counts(tmp_path, monkeypatch):
    (tmp_path / "job" / "step").mkdir(parents=True)
    for folder, limit in (("job", "5000"), ("job/step", "max")):
        (tmp_path / folder / "memory.max").write_text(f"{limit}\n")
        (tmp_path / folder / "memory.stat").write_text("anon 1000\nfile 3000\nshmem 500\n")
    monkeypatch.setattr(footprint, "_CGROUPS", tmp_path)
    monkeypatch.setattr(footprint, "_OWN_CGROUP", tmp_path / "own")
    assert footprint.available_bytes() > 5000
    for own in ("job/step", "job"):
        (tmp_path / "own").write_text(f"0::/{own}\n")
        assert footprint.available_bytes() == 3500
    monkeypatch.setattr(footprint, "_CGROUPS", tmp_path / "job")
    (tmp_path / "own").write_text("0::/\n")
    assert footprint.available_bytes() == 3500


@pytest.mark.parametrize(
    ("strategy", "backend"),
    [
        (LocalSGDStrategy, "gloo"),
        (partial(DiLoCoStrategy, replica_size="node"), "gloo"),
        (partial(ElasticGossipStrategy, min_replicas=1), "gloo"),
        (ElasticGossipStrategy, "cpu:gloo,cuda:nccl"),
        (partial(LocalSGDStrategy, replica_size=2), "cpu:gloo,cuda:nccl"),
        (partial(ElasticGossipStrategy, process_group_backend="nccl"), "nccl"),
    ],
)
def test_a_gpu_has_gloo_unless_nccl_is_named(strategy, backend):
    made = strategy(parallel_devices=[torch.device("cuda", 0)])
    assert made._get_process_group_backend() == backend


@pytest.mark.forks
def test_a_loop_works_in_a_process_group_without_a_named_backend(tmp_path):
    def train(rank):
        torch.distributed.destroy_process_group()
        torch.distributed.init_process_group(init_method=f"file://{tmp_path}/store", rank=rank, world_size=2)
        model = nn.ParameterList([torch.full((3,), float(rank))])
        with LocalSGD(model, period=2) as replicas:
            for _ in range(4):
                with replicas.step():
                    model[0].data += 2 * rank
        return model[0].tolist()

    assert run_processes(tmp_path, 2, train) == [[4.0] * 3] * 2, "the mean after four steps"
