"""The fault benchmark `on_ray`: its results compared with values computed by hand."""

from benchmarks.faults.on_ray import Step, cost


def steps(rank, *made):
    return [Step(when, rank, number, "10.0.0.1", 7) for when, number in made]


def test_a_restart_costs_a_pause_and_the_steps_since_the_checkpoint():
    restarted = [(1.0, 1), (10.0, 2), (11.0, 3), (12.0, 4), (20.0, 3), (21.0, 4), (22.0, 5)]
    assert cost(steps(0, *restarted) + steps(1, *restarted), 12.5, 1) == {"pause_s": 8, "repeated": 2, "back_s": 7.5}


def test_the_pause_of_the_lost_rank_is_not_that_of_the_survivors():
    made = steps(0, (1.0, 1), (2.0, 2), (3.5, 3), (4.5, 4)) + steps(1, (1.0, 1), (4.0, 4))
    assert cost(made, 1.5, 1) == {"pause_s": 1.5, "repeated": 0, "back_s": 2.5}
