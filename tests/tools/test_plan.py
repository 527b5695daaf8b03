"""`lightning-gossip plan`: reads a workload, and writes a table, a plot and a recommendation."""

import csv
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from matplotlib.image import imread
from torch import nn

from lightning_gossip.__main__ import main
from lightning_gossip.tools.plan import inputs as plan_inputs
from lightning_gossip.tools.plan.inputs import measure_step, parse_parameters, read_checkpoint
from lightning_gossip.tools.plan.predict import (
    SCHEMES,
    AllReduced,
    Asynchronous,
    Downpour,
    Gossip,
    Outer,
    Scheme,
    Workload,
)
from lightning_gossip.tools.plan.recommend import Plan, as_text, make_plan
from lightning_gossip.tools.plan.simulation import TCP_SHARE

LAN = Workload(parameters=5_000_000, ranks=8, mbit=10_000, step_ms=600)
SLOW_LINK = Workload(parameters=2_900_000, ranks=4, mbit=200, step_ms=28.4)
UNEVEN = Workload(parameters=5_000_000, ranks=8, mbit=10_000, step_ms=600, straggler=3)
PAGE = Path(__file__).parents[2] / "docs" / "planner.md"
OPTIONS = ["--ranks", "4", "--mbit", "200", "--step-ms", "28.4"]


# Input


@pytest.mark.parametrize(
    ("text", "number"),
    [("4810", 4810), ("25M", 25_000_000), ("1.3B", 1_300_000_000), ("350k", 350_000), ("2.9e6", 2_900_000),
     ("1T", 10**12)],
)  # fmt: skip
def test_parameter_counts_accept_suffixes_and_exponents(text: str, number: int) -> None:
    assert parse_parameters(text) == number


@pytest.mark.parametrize("text", ["1,3B", "1,500M", "141,108", "1.500.000", "1.500", "nan", "B", ""])
def test_a_parameter_count_that_depends_on_the_locale_is_refused(text):
    with pytest.raises(ValueError, match="such as 4810, 25M or"):
        parse_parameters(text)


@pytest.mark.parametrize("inside", ["top level", "state_dict", "model"])
def test_a_checkpoint_gives_the_model_size(inside: str, tmp_path: Path) -> None:
    network = nn.Sequential(nn.Linear(8, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 8, bias=False)).bfloat16()
    network[2].weight = network[0].weight
    state: Any = network.state_dict()
    torch.save(state if inside == "top level" else {inside: state, "epoch": 3}, tmp_path / "model.ckpt")
    numel = 64 + 4 * 8  # a tied weight is counted once, BatchNorm's counter is not
    assert read_checkpoint(tmp_path / "model.ckpt") == (numel, 2 * numel)


@pytest.mark.parametrize(
    ("optimizer", "numel"), [(torch.optim.AdamW, 9), (torch.optim.SGD, 81), (torch.optim.Adafactor, 9)]
)
def test_frozen_parameters_do_not_count_if_an_optimizer_shows_them(optimizer: Any, numel: int, tmp_path: Path) -> None:
    network = nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 1))
    made = optimizer(network.parameters())
    network(torch.ones(8)).sum().backward()
    made.step()
    torch.save({"state_dict": network.state_dict(), "optimizer_states": [made.state_dict()]}, tmp_path / "model.ckpt")
    assert read_checkpoint(tmp_path / "model.ckpt") == (numel, 4 * numel)


@pytest.mark.parametrize("library", ["torch.optim", "transformers.optimization"])
def test_factored_states_count_as_their_matrices(library: str, tmp_path: Path) -> None:
    layers = nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 32), nn.Linear(32, 8), nn.Linear(8, 1)
    network = nn.Sequential(*layers, nn.Linear(1, 32))
    made = pytest.importorskip(library).Adafactor(network.parameters())
    network(torch.ones(8)).sum().backward()
    made.step()
    torch.save({"state_dict": network.state_dict(), "optimizer_states": [made.state_dict()]}, tmp_path / "model.ckpt")
    assert read_checkpoint(tmp_path / "model.ckpt")[0] == sum(p.numel() for p in network[1:].parameters())


@pytest.mark.parametrize("name", ["model{}.safetensors", "pytorch_model{}.bin"])
def test_a_folder_counts_one_whole_model(name: str, tmp_path: Path) -> None:
    save_file = pytest.importorskip("safetensors.torch").save_file
    save = torch.save if name.endswith(".bin") else save_file
    save_file({"other.name": torch.ones(30)}, tmp_path / "consolidated.safetensors")
    torch.save({"lr": torch.ones(1)}, tmp_path / "training_args.bin")
    shards = [tmp_path / name.format(f"-0000{n}-of-00002") for n in (1, 2)]
    for n, shard in enumerate(shards, start=1):
        save({f"layer{n}": torch.ones(10 * n)}, shard)
    assert read_checkpoint(tmp_path) == read_checkpoint(shards[0]) == (30, 120)
    shards[1].unlink()
    with pytest.raises(ValueError, match=f"lacks {shards[1].name}"):
        read_checkpoint(tmp_path)
    shards[0].rename(tmp_path / name.format(""))
    assert read_checkpoint(tmp_path) == (10, 40)


def test_only_the_adapters_of_a_model_count(tmp_path: Path) -> None:
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=["0"], modules_to_save=["1"])
    model = peft.get_peft_model(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 3)), config)
    trained, _ = model.get_nb_trainable_parameters()
    model.save_pretrained(tmp_path)
    torch.save(model.state_dict(), tmp_path / "whole.pt")
    for path in (tmp_path, tmp_path / "adapter_model.safetensors", tmp_path / "whole.pt"):
        assert read_checkpoint(path) == (trained, 4 * trained)


def test_measure_step_returns_a_plausible_time() -> None:
    assert 0 < measure_step(1_000) < 1_000


def wrong(tmp_path: Path) -> list[tuple[list[str], str]]:
    (tmp_path / "text.ckpt").write_text("no checkpoint")
    torch.save({"epoch": 3}, tmp_path / "empty.ckpt")
    size, missing = ["--parameters", "25M"], tmp_path / "missing.ckpt"
    return [
        (
            ["--parameters", "many", *OPTIONS],
            "`parameters` must be a number above 0, such as 4810, 25M or 1.3B, got 'm",
        ),
        (["--parameters", "0", *OPTIONS], "`parameters` must be a number above 0"),
        ([*size, *OPTIONS, "--ranks", "1"], "`ranks` must be an integer of at least 2, got 1"),
        ([*size, *OPTIONS, "--ranks", "2.5"], "argument --ranks: invalid int value: '2.5'"),
        ([*size, *OPTIONS, "--mbit", "0"], "`mbit` must be a number in (0, inf), got 0.0"),
        ([*size, *OPTIONS, "--latency-ms", "-1"], "`latency_ms` must be a number in [0, inf), got -1.0"),
        ([*size, *OPTIONS, "--step-ms", "nan"], "`step_ms` must be a number in (0, inf), got nan"),
        ([*size, *OPTIONS, "--straggler", "0.5"], "`straggler` must be a number in [1, inf), got 0.5"),
        ([*size, *OPTIONS, "--cores-per-rank", "0"], "`cores_per_rank` must be a number in (0, inf), got 0.0"),
        ([*size, *OPTIONS, "--wire-dtype", "int3"], "`wire_dtype` must be one of"),
        (["--parameters", "1e308B", *OPTIONS], "`parameters` must be a number above 0"),
        (["--parameters", "1.500", *OPTIONS], "`parameters` must be a number above 0"),
        ([*size, *OPTIONS, "--mbit", "1e-320"], "`mbit` must be a number in [1e-06, 1e+12], got 1e-320"),
        ([*size, *OPTIONS, "--out", str(tmp_path / "text.ckpt")], "`out` must be a folder that can be written, got"),
        ([*size, *OPTIONS, "--measure"], "argument --measure: not allowed with argument --step-ms"),
        ([*size, *OPTIONS[:4]], "one of the arguments --step-ms --measure is required"),
        (OPTIONS, "one of the arguments --parameters --checkpoint is required"),
        (["--parameters", "1B", *OPTIONS[:4], "--measure"], "`measure` needs a model of at most 250,000,000 param"),
        (
            ["--checkpoint", str(missing), *OPTIONS],
            f"`checkpoint` must be a file from torch.save, got {repr(str(missing))[:-1]}",
        ),
        (["--checkpoint", str(tmp_path / "text.ckpt"), *OPTIONS], "`checkpoint` must be a file that torch.load(weig"),
        (["--checkpoint", str(tmp_path / "empty.ckpt"), *OPTIONS], "`checkpoint` must contain the state_dict of a"),
    ]


def test_invalid_arguments_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for arguments, message in wrong(tmp_path):
        with pytest.raises(SystemExit) as end:
            main(["plan", *arguments])
        assert end.value.code == 2
        assert f"lightning-gossip plan: error: {message}" in capsys.readouterr().err


# Schemes


def test_an_all_reduce_step_is_limited_by_the_link() -> None:
    outlook = AllReduced().outlook(SLOW_LINK)
    sent = 1.5 * 4 * 2.9e6
    transfer = sent * 8 / (200e6 * TCP_SHARE) + 6e-4
    assert outlook.step == pytest.approx(0.0284 / 3 + transfer + 0.75e-9 * sent)
    assert outlook.sent == pytest.approx(sent / outlook.step)
    assert outlook.distance == 0


def test_localsgd_waits_for_the_whole_transfer() -> None:
    outlook = Outer("LocalSGD", 1, 32).outlook(SLOW_LINK)
    sent = 1.5 * 4 * 2.9e6
    late = sent * 8 / (200e6 * TCP_SHARE) + 2e-4
    assert outlook.step == pytest.approx(0.0284 + (late + 1.8e-9 * sent) / 32)
    assert outlook.waited == pytest.approx(late / 32 / outlook.step)
    distances = [math.sqrt(step % 32 * 3 / 4) for step in range(32)]  # random walks of 4 ranks, from their mean
    assert outlook.distance == pytest.approx(math.sqrt(sum(d * d for d in distances) / 32))


def test_a_slow_rank_delays_synchronous_schemes_but_not_asynchronous_ones() -> None:
    for scheme in (AllReduced(), Gossip(8), Outer("DiLoCo", 2, 32)):
        assert scheme.outlook(UNEVEN).step == pytest.approx(1.8, rel=0.05)
        assert scheme.outlook(UNEVEN).waited == pytest.approx(7 / 8 * 2 / 3, abs=0.03)
    for free in (Asynchronous(8), Downpour(8)):
        assert free.outlook(UNEVEN).rate == pytest.approx(UNEVEN.rate_alone, rel=0.02)
        assert free.outlook(UNEVEN).waited == 0


def test_asynchronous_gossip_matches_synchronous_for_equally_fast_ranks() -> None:
    synchronous, asynchronous = Gossip(8, overlap=True).outlook(LAN), Asynchronous(8).outlook(LAN)
    assert asynchronous.distance == pytest.approx(synchronous.distance, rel=0.15)
    assert asynchronous.sent == pytest.approx(synchronous.sent, rel=0.03)


@pytest.mark.long
@pytest.mark.parametrize("period", [1, 8])
def test_merged_steps_change_little(period: int, monkeypatch: pytest.MonkeyPatch) -> None:
    slow = Workload(parameters=2_900_000, ranks=16, mbit=50, step_ms=28.4)  # 68 steps per exchange
    merged = Asynchronous(period).outlook(slow)
    monkeypatch.setattr("lightning_gossip.tools.plan.predict.FINEST", 1000)
    single = Asynchronous(period).outlook(slow)
    assert merged.sent == pytest.approx(single.sent, rel=0.1)
    assert merged.distance == pytest.approx(single.distance, rel=0.15)


@pytest.mark.long
def test_sent_bytes_are_bounded_by_the_link() -> None:
    slow = Workload(parameters=10**9, ranks=8, mbit=100, step_ms=500)
    for scheme in SCHEMES:
        assert scheme.outlook(slow).sent <= 1.02 * 100e6 / 8 * TCP_SHARE, scheme.name
    assert Downpour(8).outlook(slow).sent <= 100e6 / 8 / 7, "the other nodes share the server's link"


@pytest.mark.parametrize(
    ("scheme", "host", "device", "host_of_bfloat16"),
    [
        (AllReduced(), 1, 1, 1),
        (Gossip(8), 2, 1, 2),
        (Asynchronous(8), 2, 1, 2),
        (Outer("LocalSGD", 1, 32), 3, 0, 4),  # global parameters and momentum stay in float32
        (Outer("DiLoCo", 2, 32), 4, 0, 6),
        (Downpour(8), 2, 0, 2),
    ],
    ids=lambda value: value.name if isinstance(value, Scheme) else "",
)
def test_memory_counts_the_copies_that_a_rank_keeps(
    scheme: Scheme, host: int, device: int, host_of_bfloat16: int
) -> None:
    outlook, narrow = (scheme.outlook(Workload(1000, 2, 200, 28.4, nbytes=nbytes)) for nbytes in (4000, 2000))
    assert (outlook.memory, outlook.device_memory) == (host * 4000, device * 4000)
    assert narrow.memory == host_of_bfloat16 * 2000


def test_downpour_sends_compressed_pushes_and_needs_more_memory() -> None:
    plain, coded = (Downpour(8).outlook(Workload(2**20, 2, 1e4, 100, wire_dtype=each)) for each in (None, "int4"))
    assert coded.sent / coded.rate == pytest.approx(plain.sent / plain.rate * 4.25 / 32)
    assert coded.memory - plain.memory == 2**22 * (1 + 2 * 4.25 / 32)


def test_a_narrower_wire_dtype_halves_the_bytes_sent() -> None:
    narrow = Workload(LAN.parameters, LAN.ranks, LAN.mbit, LAN.step_ms, wire_dtype="bfloat16")
    assert Gossip(8).outlook(narrow).sent == pytest.approx(Gossip(8).outlook(LAN).sent / 2, rel=0.02)
    assert AllReduced().outlook(narrow).sent == AllReduced().outlook(LAN).sent
    assert Workload(10, 2, 1, 1, nbytes=20, wire_dtype="bfloat16").payload == 20, "the parameters are narrow already"
    coded = Workload(LAN.parameters, LAN.ranks, LAN.mbit, LAN.step_ms, wire_dtype="int4")
    assert LAN.size / 7.6 < coded.payload < LAN.size / 7.5
    assert Gossip(8).outlook(coded).memory == pytest.approx(2 * coded.payload + LAN.size, rel=1e-3), (
        "two snapshots and the anchor"
    )


# Recommendations


@pytest.mark.slow
@pytest.mark.cases("LAN")
@pytest.mark.parametrize(
    ("workload", "recommended"),
    [(LAN, '"ddp"'), (SLOW_LINK, "ElasticGossipStrategy(period=32, delay=31)"),
     (UNEVEN, "ElasticGossipStrategy(period=1, asynchronous=True)")],
    ids=["LAN", "200 Mbit/s", "uneven nodes"],
)  # fmt: skip
def test_the_fast_scheme_with_the_nearest_replicas_is_recommended(workload: Workload, recommended: str) -> None:
    plan = make_plan(workload)
    assert plan.recommended.code == recommended
    assert "at most 5% overhead" in plan.reason


def test_a_scheme_that_avoids_a_straggler_is_recommended_with_load_balancing() -> None:
    assert "asynchronous=True, load_balancing=True)" in " ".join(as_text(make_plan(UNEVEN, [Asynchronous(1)])).split())


def test_the_fastest_scheme_is_recommended_if_all_are_too_slow() -> None:
    plan = make_plan(SLOW_LINK, [AllReduced(), Gossip(1), Gossip(8)])
    assert plan.recommended == Gossip(8)
    assert plan.reason == "it is the fastest, although its communication overhead exceeds 5%"


def test_ties_are_resolved_by_bytes_sent_then_by_memory() -> None:
    plan = make_plan(LAN, [Outer("DiLoCo", 2, 32), Outer("LocalSGD", 1, 32)])
    assert plan.recommended == Outer("LocalSGD", 1, 32)
    assert plan.reason.endswith(", with ties broken by traffic and then memory")


def test_a_link_that_is_much_too_slow_is_reported() -> None:
    plan = make_plan(Workload(10**9, 8, 10, 500), [Asynchronous(8), Downpour(8)])
    assert "however, sending the model takes 6,692 steps on this link" in plan.reason


# Output


@pytest.fixture(scope="module")
def plan() -> Plan:
    return make_plan(SLOW_LINK)


@pytest.mark.long
def test_the_command_prints_a_table_and_writes_files(
    plan: Plan, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plan", "--parameters", "2.9M", *OPTIONS, "--out", str(tmp_path / "new")]) == 0
    table, _, rest = capsys.readouterr().out.partition("\n\n")
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
    assert rows[0] == ["scheme", "steps/s", "waited, %", "GB/node/day", "distance", "memory, MB", "GPU, MB"]
    assert [row[0] for row in rows[2:]] == [scheme.name for scheme in SCHEMES]
    assert rows[2] == ["DDP", "1.33", "94.5", "2,002", "0.00", "11.6", "11.6"]
    assert rows[-1][4] == "-", "the distance of Downpour is unknown"
    assert f"recommended: {plan.recommended.code}, because {plan.reason}." in " ".join(rest.split())
    assert table in PAGE.read_text(), "docs/planner.md shows the command's output"
    with (tmp_path / "new" / "plan.csv").open() as stream:
        written = list(csv.DictReader(stream))
    assert [row["code"] for row in written] == [scheme.code for scheme in SCHEMES]
    for row, outlook in zip(written, plan.outlooks.values(), strict=True):
        assert float(row["step_seconds"]) == pytest.approx(outlook.step, rel=1e-5)
        assert float(row["bytes_a_second"]) == pytest.approx(outlook.sent, rel=1e-5)
        assert row["distance"] == ("" if outlook.distance is None else f"{outlook.distance:.6g}")
    assert [row["code"] for row in written if row["recommended"] == "1"] == [plan.recommended.code]
    picture = tmp_path / "new" / "plan.png"
    assert picture.stat().st_size > 10_000
    height, width, _ = imread(picture).shape
    assert width == 2600
    assert 800 < height < 1200


@pytest.mark.long
def test_a_checkpoint_and_a_measured_step(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.save(nn.Linear(1000, 2900, bias=False).state_dict(), tmp_path / "model.pt")
    monkeypatch.setattr(plan_inputs, "measure_step", lambda parameters: 28.4 * parameters / 2.9e6)
    assert main(["plan", "--checkpoint", str(tmp_path / "model.pt"), *OPTIONS[:4], "--measure"]) == 0
    out = capsys.readouterr().out
    assert out.startswith("measured: 28.4 ms per step\n")
    assert "| 2,002 |" in out.replace("  ", "")
