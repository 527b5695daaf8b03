"""Emergency checkpoints of custom loops keep the outer optimizer's state, wherever a round is when the run stops."""

import pytest
import torch
import torch.distributed as dist
from helpers.failing_fits import emergencies, preempt, spike
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import SCHEMES

pytestmark = [pytest.mark.forks, pytest.mark.faults]


def train(folder, disks, scheme, stop=None, fault=preempt, steps=16):
    """Train with a constant gradient, so that one replica stands for all, and the time of a delayed move is moot."""

    def body(rank):
        dist.init_process_group("gloo")
        model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with SCHEMES[scheme].loop(model) as replicas:
            if (folder / disks[0] / "saved").exists():
                replicas.load("saved")
            first, loaded = replicas.steps, replicas.state_dict()["outer"]
            replicas.save_on_exception("saved", dict)
            while replicas.steps < steps:
                with replicas.step():
                    model.weight.grad = -torch.ones_like(model.weight)
                    optimizer.step()
                if replicas.steps in (2, steps):
                    replicas.save("saved")
                elif replicas.steps % 20 == 0:
                    replicas.wait_for_all()
                if replicas.steps == stop:
                    torch.save(replicas.state_dict()["outer"], "outer.pt")
                    dist.barrier()
                    fault()
        return {"first": first, "weight": model.weight.item(), "loaded": loaded}

    return run_nodes(folder, disks, body)


def test_diloco_continues_exactly_with_and_without_a_round_in_flight(tmp_path):
    unbroken, _ = train(tmp_path, "xy", "diloco, unrounded")
    for stop in (7, 9):
        train(tmp_path, "ab", "diloco, unrounded", stop)
    assert len(emergencies(tmp_path)) == 4, "there is no regular checkpoint to replace them yet"
    for rank in train(tmp_path, "ab", "diloco, unrounded"):
        assert (rank["first"], rank["weight"]) == (9, pytest.approx(unbroken["weight"], rel=1e-12))
    assert emergencies(tmp_path) == []


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["outer step", "outer step, delay", "diloco, delay", "diloco, auto"])
def test_all_ranks_get_the_outer_momentum_of_the_surviving_node(tmp_path, scheme):
    train(tmp_path, "ab", scheme, stop=100, steps=120)
    momentum = torch.load(tmp_path / "b/outer.pt")["velocities"]
    assert momentum["weight"].any()
    for rank in train(tmp_path, "bcd", scheme, steps=120):
        torch.testing.assert_close(rank["loaded"]["velocities"], momentum, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize(("fault", "first"), [(preempt, 7), (spike, 2)])
def test_a_single_node_loads_its_emergency_checkpoint_unless_the_script_has_raised(tmp_path, fault, first):
    train(tmp_path, "aa", "diloco", stop=7, fault=fault)
    assert [rank["first"] for rank in train(tmp_path, "aa", "diloco")] == [first] * 2
    assert ("has a newer checkpoint" in logs_of(tmp_path, 0)) == (fault is spike)
