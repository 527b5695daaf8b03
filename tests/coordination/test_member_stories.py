"""The protocol for lost, returning and joining ranks, as the stories of ``members.txt``."""

import re
from pathlib import Path
from typing import Any

import pytest

from lightning_gossip.coordination.changes import Change
from lightning_gossip.coordination.elastic.members import Members, StepNotKnown

_, TEXT = Path(__file__).with_name("members.txt").read_text().split("\n\n\n")
STORIES = dict(story.split("\n", 1) for story in TEXT.split("\n\n"))
"""The events of each story, by its title."""


class Told:
    """The members as one rank knows them. Each method is an event or an expectation, by the words of its pattern."""

    def __init__(self) -> None:
        self.members = Members(1)
        self.result: Any = None
        """What the last event returned: members, a step, an error, or False for a refused entry."""

    def run(self, words: str) -> None:
        for pattern, method in PATTERNS.items():
            if found := re.fullmatch(pattern, words):
                method(self, *(int(part) if part.isdigit() else part for part in found.groups("")))
                return
        raise AssertionError(f"no event or expectation: {words!r}")

    def tell(self, event: str) -> None:
        self.result = None
        try:
            self.run(event)
        except ValueError as error:
            self.result = error

    def begin(self, ranks: int, replica: Any) -> None:
        self.members = Members(ranks, replica or 1)

    def know(self, step: int) -> None:
        self.members.hold_known_until(step)

    def append(self, rank: int, kind: str, process: Any) -> None:
        self.result = self.members.may_append(kind, rank, process or 0)
        if self.result:
            number = len(self.members.changes) + 1
            self.members.apply(Change(number, kind, rank, process or 0, by=0, step=7, cause="SIGKILL"))

    def settle(self, number: int, step: int) -> None:
        self.members.set_effective_from(number, step)

    def ask(self, steps: str) -> None:
        self.result = self.members.step_for([int(step) for step in str(steps).split()])

    def barrier(self, number: int) -> None:
        self.result = self.members.commit(number)

    # -- expectations -------------------------------------------------------------------------------------------------

    def at_barrier(self, ranks: str) -> None:
        assert self.result == numbers(ranks)

    def present(self, ranks: str) -> None:
        assert self.members.present == numbers(ranks)

    def active(self, ranks: str) -> None:
        assert self.members.active == numbers(ranks)

    def partners(self, step: int, ranks: str) -> None:
        assert self.members.at(step) == numbers(ranks)

    def in_round(self, step: int, ranks: str) -> None:
        assert self.members.all_at(step) == numbers(ranks)

    def process(self, step: int, number: int) -> None:
        assert self.members.incarnation_at(step, 0) == number

    def processes(self, entries: int, numbers_: str) -> None:
        ranks = tuple(range(self.members.world_size))
        assert self.members.incarnations_of(entries, ranks) == numbers(numbers_)

    def unknown(self, step: int) -> None:
        with pytest.raises(StepNotKnown):
            self.members.at(step)

    def effective(self, step: int) -> None:
        assert self.result == step

    def refused(self) -> None:
        assert self.result is False

    def error(self, text: str) -> None:
        assert isinstance(self.result, ValueError)
        assert text in str(self.result)


PATTERNS = {
    r"(\d+) ranks(?:, (\d+) a replica)?": Told.begin,
    r"known until step (\d+)": Told.know,
    r"rank (\d+) (\w+)(?: as process (\d+))?": Told.append,
    r"entry (\d+) effective from step (\d+)": Told.settle,
    r"others know until (.*)": Told.ask,
    r"barrier with (\d+) entr\w+": Told.barrier,
    r"members (.*) at the barrier": Told.at_barrier,
    r"members (.*)": Told.present,
    r"active (.*)": Told.active,
    r"partners at (\d+): not known": Told.unknown,
    r"partners at (\d+): (.*)": Told.partners,
    r"round at (\d+): (.*)": Told.in_round,
    r"process at (\d+): (\d+)": Told.process,
    r"processes after (\d+) entr\w+: (.*)": Told.processes,
    r"effective from (\d+)": Told.effective,
    r"refused": Told.refused,
    r"error: (.*)": Told.error,
}


def numbers(ranks: Any) -> tuple[int, ...]:
    return tuple(map(int, str(ranks).split()))


@pytest.mark.parametrize("title", STORIES)
def test_story(title: str) -> None:
    told = Told()
    for line in STORIES[title].splitlines():
        event, _, known = (part.strip() for part in line.partition("|"))
        if event:
            told.tell(event)
            failed = told.result is False or isinstance(told.result, ValueError)
            assert failed == known.startswith(("refused", "error")), line
        for expectation in filter(None, known.split("; ")):
            told.run(expectation)
