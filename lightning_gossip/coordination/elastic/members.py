"""Protocol for the members of a run: which ranks take part, from which step on, and what happens if one is lost.

A *member* is a rank whose process takes part. This file has the protocol as plain data and transitions.
:mod:`.member_log` connects it with the run's store, :mod:`.failure_detection` and :mod:`.joining` with a
rank's threads. Different processes can have the same rank in turn; their *incarnation* tells them apart.

A process of the next *incarnation* can take a lost rank. Store keys of a member contain both numbers, so that no
process reads a value of the one before it.

**Contents of the store.** There is one log. A rank that notices a change appends it: it reads all entries before n and
then writes entry n by compare-and-set, so that no loss is declared twice. Each entry gets the step from which it is
effective, also by compare-and-set. For each member the store holds its process, its heartbeat, its known-until step,
and the barrier at which it waits.

**States of a rank**, and what the others do:

=========  ========================================  =================================================================
state      begins                                    what the others do
=========  ========================================  =================================================================
empty      at the start, without a process           wait until the time for the start is over; then declare it lost
member     when its process starts in time, or its   draw it as a partner in every round; wait for it as long as it
           entry "joined" is effective               gives a sign of life
lost       when the log says so (it ended, left, or  draw it until the entry is effective, but skip it; never wait for
           gave no sign of life)                     it; barriers and collectives that begin now continue without it
gone       when that entry is effective, because of  draw partners from the remaining ranks
           its step or a barrier
waiting    when a process has claimed a lost rank    nothing; the first active member is its donor, and admits it at
           and asks for a donor                      the end of one of its own steps
joining    when the donor has appended "joining":    wait for it at barriers, from the donor's next one on; draw it in
           it has the donor's state, or will get it  no exchange; count it in rounds of all members from the step on
                                                     from which that entry is effective
=========  ========================================  =================================================================

**Joining**, message by message (:mod:`.joining` has both sides). There is no barrier between the donor's
entry and its snapshot, and the donor reaches the next one after it. So every barrier after the snapshot counts the
joining rank, and the state that it received tells it what to do there. Members are ordered by seniority: first those of
the start, then joined ones in the order of the log. A rank that joins therefore never takes over duties of another one.

====================================  =================================================================================
event                                 result
====================================  =================================================================================
a process starts for a rank           it claims the next incarnation (compare-and-set); of two processes, one gets it
the rank's last process is running    the new process ends with an error that names the running one. If that one is
                                      silent, the new process waits for a sign of life, or until it is declared lost
the process asks to join              the first active member appends "joining" at the end of a step, and a thread of it
                                      sends its state over a link while it trains
no member is active or trains         the process waits; if training is over, it is told so and ends
the donor is lost before it has       the joining process appends that it has left, and asks again as the next
sent its state, the state arrives     incarnation. So no incarnation has two donors, and none becomes active without a
damaged, or a barrier comes first     state
the process is lost while it waits    its claim is void; no member has counted it
the process is lost while it joins    it is declared lost like any member, and barriers continue without it
it has loaded the state               it appends "joined", reads from which step this is effective, and sets its step to
                                      that of the others; partners draw it from that step on
it reads that it is declared lost     it releases its resources, and joins again
====================================  =================================================================================

**The known-until step.** A member draws partners only for steps up to its *known-until step*. To increase it, the
member (1) writes the new value to the store, (2) reads the log to its end and gives every entry its step, and (3) uses
the new value. An entry becomes effective one step after the largest known-until step in the store, including that of
the lost rank, and never before the previous entry. A member that wrote its value before this look is included; one that
wrote it later reads the entry. So every member knows all entries that are effective at a step before it draws partners
for it. A member that has not read the store for that long waits until it has. A barrier commits the log: all entries
that its result counts are effective from there on, whatever their step.

**Events**, and what a rank does:

==================================  ===================================================================================
event                               what each of the other ranks does
==================================  ===================================================================================
a process has ended                 a rank that sees it appends the loss. The helper thread looks five times a second;
                                    a broken link or shared buffer triggers a look at once
no heartbeat for ``lost_after``     the same; its three predecessors among the members watch it, and so does every rank
                                    that waits for it
a link breaks for no known reason   wait a moment for an entry in the log; then skip the partner, and ask for new links
fewer than ``min_replicas`` left    every rank that reads this entry ends, and names the missing ranks
the log declares this rank lost     join again, or end with a message; never continue beside the others
the store is gone                   end
an exception, SIGTERM               append the own entry ("left") between two steps, and end; no rank waits for it
==================================  ===================================================================================

**A loss at every point of a step:**

====================================  =================================================================================
the rank is lost                      its partner in the step, and the others
====================================  =================================================================================
before it posts                       skips it: its snapshot of the step never arrives
after its header, within the payload  skips it: an incomplete payload is not mixed
after its payload                     mixes it, as if the rank were alive
after arrival, before it applies      the same; the lost rank's own result does not matter
while it reads the partner's buffer   gets the buffer back when it reads of the loss
at a barrier, before its result       the barrier continues without it: the result names the remaining ranks
at a barrier, after its result        the result may name it: the next collective fails, and is repeated
within a collective                   all end it, vote, and repeat it from unchanged inputs unless it succeeded on all
                                      remaining ranks
while it saves                        its replica file is not used: the remaining ranks repeat the checkpoint
====================================  =================================================================================

**Replicas of several ranks** (``replica_size``) are members as a whole: an entry about one rank is about all ranks of
its replica, and they have the same incarnation (:mod:`~lightning_gossip.membership.replica_ranks`).

If a link breaks between two ranks that are alive, both skip each other. If one of them had both payloads by then and
the other had not, only the first one mixes: the mean of the replicas then changes by that amount, once.
"""

from dataclasses import dataclass

from lightning_gossip.coordination.changes import JOINED, JOINING, Change, FixedMembers


class StepNotKnown(RuntimeError):
    """The members at a step after the known-until step are not known yet."""


class Members(FixedMembers):
    """The members of a run, as one of them knows them: the log as far as it was read, and the known-until step."""

    def __init__(self, world_size: int, replica_size: int = 1) -> None:
        super().__init__(world_size, replica_size)
        self.known_until = 0
        self.committed = 0
        """Entries up to this number are effective at every step."""
        self._from: list[int] = []
        """The step from which each entry is effective, for those that have one; ascending."""
        self._now = _Present.at_first(world_size)
        self._after = [(0, self._now)]
        """Pairs of a step and the members from that step on."""

    # -- members ------------------------------------------------------------------------------------------------

    def replica_of(self, rank: int) -> range:
        """Return the ranks that train one replica with ``rank``, including itself."""
        first = rank // self.replica_size * self.replica_size
        return range(first, first + self.replica_size)

    @property
    def present(self) -> tuple[int, ...]:
        """The members after all entries that were read, by seniority. No rank waits for any other one."""
        return self._now.ranks

    @property
    def active(self) -> tuple[int, ...]:
        """The :attr:`present` members without joining ranks."""
        return self._now.active

    def incarnation(self, rank: int) -> int:
        """Return the current or last incarnation of ``rank``."""
        return self._now.incarnations[rank]

    def last_change(self, rank: int) -> Change | None:
        """Return the last entry about the replica of ``rank``."""
        replica = self.replica_of(rank)
        return next((change for change in reversed(self.changes) if change.rank in replica), None)

    def at(self, step: int) -> tuple[int, ...]:
        """Return the ranks from which partners are drawn at ``step``, ascending: the same on all members.

        Raises:
            StepNotKnown: after the known-until step.
        """
        return tuple(sorted(self._at(step).active))

    def all_at(self, step: int) -> tuple[int, ...]:
        """Return the ranks that take part in a collective round at ``step``, ascending, including joining ones.

        Raises:
            StepNotKnown: after the known-until step.
        """
        return tuple(sorted(self._at(step).ranks))

    def incarnation_at(self, step: int, rank: int) -> int:
        """Return the incarnation of ``rank`` that takes part at ``step``.

        Raises:
            StepNotKnown: after the known-until step.
        """
        return self._at(step).incarnations[rank]

    def incarnations_of(self, number: int, ranks: tuple[int, ...]) -> tuple[int, ...]:
        """Return the incarnations of ``ranks`` after the first ``number`` entries of the log."""
        incarnations = self._by(number).incarnations
        return tuple(incarnations[rank] for rank in ranks)

    def processes_after(self, number: int) -> list[tuple[int, int]]:
        """Return the rank and the incarnation of each member after the first ``number`` entries of the log."""
        present = self._by(number)
        return [(rank, present.incarnations[rank]) for rank in present.ranks]

    def active_by(self, number: int) -> tuple[int, ...]:
        """Return the active members after the first ``number`` entries of the log."""
        return self._by(number).active

    # -- transitions --------------------------------------------------------------------------------------------

    def may_append(self, kind: str, rank: int, incarnation: int) -> bool:
        """Whether an entry has news: each loss is declared once, and each join follows a loss."""
        if kind == JOINING:
            return rank not in self.present and incarnation > self.incarnation(rank)
        if incarnation != self.incarnation(rank) or rank not in self.present:
            return False
        return kind != JOINED or rank not in self.active

    def apply(self, change: Change) -> None:
        """Apply the next entry of the log.

        Raises:
            ValueError: if it is not the next one, or has no news: then a rank violated the protocol.
        """
        if change.number != len(self.changes) + 1:
            raise ValueError(f"entry {change.number} of the log was read after entry {len(self.changes)}")
        if not self.may_append(change.kind, change.rank, change.incarnation):
            raise ValueError(f"entry {change.number} of the log ({change}) contradicts those before it")
        self.changes.append(change)
        self._now = self._now.after(change, self.replica_of(change.rank))

    @property
    def without_step(self) -> Change | None:
        """The first entry without a known step from which it is effective."""
        known = len(self._from)  # read once: another thread may add to it
        return self.changes[known] if known < len(self.changes) else None

    def step_for(self, known_until_steps: list[int]) -> int:
        """Return the first effective step for :attr:`without_step`, given the known-until steps of all ranks."""
        return max([*known_until_steps, self._from[-1] - 1 if self._from else 0]) + 1

    def step_of(self, number: int) -> int:
        """Return the step from which entry ``number`` is effective; it must have one."""
        return self._from[number - 1]

    def set_effective_from(self, number: int, step: int) -> None:
        """Set the step from which entry ``number`` is effective.

        Raises:
            ValueError: if an earlier entry has no step yet, or a later step.
        """
        if number != len(self._from) + 1 or number > len(self.changes):
            raise ValueError(f"entry {number} of the log got its step after entry {len(self._from)}")
        if self._from and step < self._from[-1]:
            raise ValueError(f"entry {number} of the log is effective from step {step}, before {self._from[-1]}")
        self._from.append(step)
        if number > self.committed:
            self._after.append((step, self._by(number)))

    def hold_known_until(self, step: int) -> None:
        """Increase the known-until step to ``step``.

        Raises:
            ValueError: if an entry has no step yet: it might be effective before ``step``.
        """
        if self.without_step is not None:
            raise ValueError(f"the known-until step cannot change while entry {self.without_step.number} has no step")
        self.known_until = max(self.known_until, step)

    def commit(self, number: int) -> tuple[int, ...]:
        """Make the first ``number`` entries effective at every step, after a barrier; return the members after them."""
        if number > self.committed:
            self.committed = number
            later = [(start, self._by(n)) for n, start in enumerate(self._from, start=1) if n > number]
            self._after = [(0, self._by(number)), *later]
        return self._by(number).ranks

    def _at(self, step: int) -> _Present:
        if step > self.known_until:
            raise StepNotKnown(f"the members at step {step} are not known: the known-until step is {self.known_until}")
        return next(present for start, present in reversed(self._after) if start <= step)

    def _by(self, number: int) -> _Present:
        present = _Present.at_first(self.world_size)
        for change in self.changes[:number]:
            present = present.after(change, self.replica_of(change.rank))
        return present


@dataclass(frozen=True)
class _Present:
    """The members after some entries of the log, by seniority, and the incarnation of every rank."""

    ranks: tuple[int, ...]
    active: tuple[int, ...]
    incarnations: tuple[int, ...]

    @classmethod
    def at_first(cls, world_size: int) -> _Present:
        everybody = tuple(range(world_size))
        return cls(everybody, everybody, (0,) * world_size)

    def after(self, change: Change, replica: range) -> _Present:
        before = enumerate(self.incarnations)
        incarnations = tuple(change.incarnation if rank in replica else known for rank, known in before)
        if change.kind == JOINING:
            return _Present((*self.ranks, *replica), self.active, incarnations)
        if change.kind == JOINED:
            return _Present(self.ranks, (*self.active, *replica), incarnations)
        ranks, active = (tuple(k for k in these if k not in replica) for these in (self.ranks, self.active))
        return _Present(ranks, active, incarnations)
