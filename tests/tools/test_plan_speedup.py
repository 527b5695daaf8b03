"""`lightning-gossip plan --steps`: how much sooner several nodes finish than the fastest one alone."""

import csv
from pathlib import Path

import pytest

from lightning_gossip.__main__ import main
from lightning_gossip.tools.plan.simulation import TCP_SHARE
from lightning_gossip.tools.plan.speedup import START_TRIPS, VALIDATION_TRIPS

PAGE = Path(__file__).parents[2] / "docs" / "planner.md"


@pytest.fixture
def plan(tmp_path, capsys):
    def run(options):
        assert main(["plan", *options.split(), "--out", str(tmp_path)]) == 0
        with (tmp_path / "plan.csv").open() as stream:
            return list(csv.DictReader(stream)), capsys.readouterr().out

    return run


def replayed(step_seconds, steps, validations, transfer, own):
    """Hand out batches one by one to the node that is free first, with a pause for each round."""
    between = max(15 * min(step_seconds), 4 * transfer, max(step_seconds))
    total = 0.0
    for _ in range(validations):
        free, trained = [0.0] * len(step_seconds), [0.0] * len(step_seconds)
        for _ in range(steps // validations):
            machine = free.index(min(free))
            rounds, trained[machine] = divmod(trained[machine] + step_seconds[machine], between)
            free[machine] += step_seconds[machine] + rounds * own
        total += max(free) + transfer + own
    return total


@pytest.mark.parametrize("machines", ["100 100", "300 100", "100 1000", "100 100 100"])
def test_the_time_equals_a_replay_batch_by_batch(plan, machines):
    rows, _ = plan(f"--parameters 21M --mbit 100 --step-ms {machines} --steps 1800 --validations 3 --wire-dtype bf16")
    seconds = [float(ms) / 1e3 for ms in machines.split()]
    sent = 2 * 21e6 * 2 * (len(seconds) - 1) / len(seconds)
    expected = replayed(seconds, 1800, 3, sent * 8 / (100e6 * TCP_SHARE), 1.8e-9 * sent)
    assert float(rows[0]["seconds"]) == pytest.approx(180)
    assert float(rows[-1]["seconds"]) == pytest.approx(expected, rel=0.01)
    assert float(rows[-1]["same_samples"]) == pytest.approx(180 / expected, rel=0.01)


@pytest.mark.parametrize(
    ("machines", "transfer_steps", "measured"), [("100 100", 0, 1.67), ("100 300", 0, 1.18), ("100 1000", 0, 1.0),
                                                 ("100 100", 12.5, 1.42)],
)  # fmt: skip
def test_the_worth_in_loss_follows_the_simulation(plan, machines, transfer_steps, measured):
    latency = transfer_steps * 100 / 2
    rows, text = plan(f"--parameters 1k --mbit 1000 --latency-ms {latency} --step-ms {machines} --steps 6000000")
    assert float(rows[1]["same_loss"]) == pytest.approx(measured, abs=0.02)
    assert "estimated from a small simulation" in " ".join(text.split())


@pytest.mark.parametrize(("transfer", "steps", "measured"), [(50, 720, 1.55), (200, 670, 1.36)])
def test_the_worth_of_signs_follows_the_benchmark(plan, transfer, steps, measured):
    mbit = 2.9 * 4.25 / (transfer * 0.13)
    options = f"--parameters 2.9M --mbit {mbit} --latency-ms 20 --step-ms 130 130 --steps {steps}"
    rows, text = plan(f"{options} --wire-dtype auto")
    assert float(rows[1]["same_loss"]) == pytest.approx(measured, abs=0.06)
    assert 'LocalSGDStrategy(period="auto", wire_dtype="auto")' in " ".join(text.split())
    assert "With `--wire-dtype auto`" in " ".join(plan(f"{options} --wire-dtype int4")[1].split())


def test_on_a_fast_link_auto_is_4_bits(plan):
    options = "--parameters 21M --mbit 100 --step-ms 100 130 --steps 20000 --wire-dtype"
    assert plan(f"{options} auto")[0] == plan(f"{options} int4")[0]


def test_the_start_and_each_validation_wait_for_round_trips(plan):
    options = "--parameters 1k --mbit 1000 --step-ms 100 100 --steps 1000 --validations 3 --latency-ms"
    near, far = (float(plan(f"{options} {ms}")[0][1]["seconds"]) for ms in (0, 20))
    assert far - near == pytest.approx(0.04 * (START_TRIPS + 3 * (VALIDATION_TRIPS + 8)), abs=0.01)


def test_a_slow_machine_delays_validations(plan):
    options = "--parameters 1k --mbit 1000 --step-ms 100 400 --steps 1000 --validations 10 --validation-seconds 20"
    (alone, both), text = plan(options)
    assert float(alone["seconds"]) == pytest.approx(100 + 10 * 20)
    assert float(both["seconds"]) == pytest.approx(80 + 10 * 40, rel=0.01), "each evaluates half of the data"
    assert "recommended: the fastest node alone" in text


@pytest.mark.parametrize(
    ("options", "machines", "advice"),
    [
        ("21M --mbit 1000 --step-ms 100 100 2000 --steps 9000", 2, "Leave out the node with a step time of 2,000 ms"),
        ("21M --mbit 1000 --step-ms 100 --ranks 3 --steps 9000", 3, 'LocalSGDStrategy(period="auto")'),
        ("21M --mbit 1000 --step-ms 100 130 --steps 9000", 2, '(period="auto", load_balancing=True)'),
        ("21M --mbit 1000 --step-ms 100 --ranks 2 --straggler 10 --steps 9000", 1, "the others are too slow"),
        ("135M --mbit 100 --step-ms 300 300 --steps 1500 --validations 3", 1, "With `--wire-dtype int4`"),
        ("405B --mbit 1 --step-ms 1000 1000 --steps 1000000000", 1, "the link is too slow"),
        ("405B --mbit 1 --step-ms 1000 1000 --steps 1000", 1, "the link is too slow"),
    ],
)
def test_it_says_which_machines_to_use(plan, options, machines, advice):
    rows, text = plan(f"--parameters {options}")
    assert [int(row["machines"]) for row in rows if row["recommended"] == "1"] == [machines]
    assert advice in " ".join(text.split())


@pytest.mark.long
def test_no_scheme_is_recommended_if_replicas_hardly_hear_of_each_other(plan):
    rows, text = plan("--parameters 405B --mbit 1 --ranks 2 --step-ms 1000")
    assert "recommended: one node" in text
    assert {row["recommended"] for row in rows} == {"0"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--step-ms 100 300", "`steps` is needed"),
        ("--step-ms 100 --ranks 2 --validations 3", "`steps` is needed"),
        ("--step-ms 100 --ranks 2 --wire-dtype auto", "`steps` is needed with `wire_dtype='auto'`"),
        ("--step-ms 100 --steps 10", "`ranks` is needed"),
        ("--step-ms 100 300 --ranks 3 --steps 10", "`step_ms` must have one value, or one for each of 3 nodes, got 2"),
        ("--step-ms 100 300 --straggler 2 --steps 10", "`straggler` must be 1"),
        ("--step-ms 100 nan --steps 10", "`step_ms` must be a number"),
        ("--step-ms 100 300 --steps 0", "`steps` must be an integer from 1"),
    ],
)
def test_inconsistent_options_are_named(options, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["plan", "--parameters", "1M", "--mbit", "100", *options.split()])
    assert message in capsys.readouterr().err


def test_the_page_shows_the_commands_output(plan):
    page = PAGE.read_text()
    _, text = plan(page.split("\nlightning-gossip plan ")[1].split("\n")[0])
    assert text.rpartition("\n\n")[0] in page
