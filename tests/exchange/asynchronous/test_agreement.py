"""Check every order of requests between two and three ranks: both peers apply an exchange or neither, no deadlock."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest

from lightning_gossip.exchange.asynchronous.agreement import Message, Outgoing, Phase, Side

Channel = tuple[int, int, int]
"""Leader of the link, sender, receiver."""


@dataclass(frozen=True)
class World:
    """The state of all ranks, the messages in transit, and the exchanges applied so far.

    Attributes:
        sides: protocol state by rank; None for a killed rank.
        requests: by rank, the peers to which it will send requests in its next rounds.
        wire: messages in transit, in order, by channel.
        unreplied: numbers of the requests without a reply, in order, by sender and receiver.
        at: by rank, the current or agreed exchange (leader, number of its request).
        applied: exchanges, by rank.
        deaths, leaves, breaks, withdrawals: how many of these events may still happen.
        unknown: pairs (rank, killed rank) where the rank has not been informed of the loss.
    """

    sides: tuple[Side | None, ...]
    requests: tuple[tuple[int, ...], ...]
    wire: tuple[tuple[Channel, tuple[tuple[Message, int], ...]], ...] = ()
    unreplied: tuple[tuple[tuple[int, int], tuple[int, ...]], ...] = ()
    at: tuple[tuple[int, int] | None, ...] = ()
    applied: tuple[frozenset[tuple[int, int]], ...] = ()
    deaths: int = 0
    leaves: int = 0
    breaks: int = 0
    withdrawals: int = 0
    unknown: frozenset[tuple[int, int]] = frozenset()
    one_sided: bool = False

    def channels(self) -> dict[Channel, tuple[tuple[Message, int], ...]]:
        return dict(self.wire)


def put(values: tuple, index: int, value: object) -> tuple:
    return (*values[:index], value, *values[index + 1 :])


def after(world: World, rank: int, side: Side, outgoing: tuple[Outgoing, ...] = ()) -> World:
    """Return the world after ``rank`` has changed to the state ``side`` and sent the messages ``outgoing``."""
    before = world.sides[rank]
    assert before is not None
    at = world.at
    if side.phase is Phase.TRADING and (before.phase, before.partner) != (Phase.TRADING, side.partner):
        leader = rank if side.leads else side.partner
        leading = side if side.leads else world.sides[leader]
        at = put(at, rank, (leader, leading.requests if leading else -1))
    wire = world.channels()
    for to, message, leader, number in outgoing:
        if world.sides[to] is not None:
            channel = (leader, rank, to)
            wire[channel] = (*wire.get(channel, ()), (message, number))
    kept = tuple(sorted((channel, messages) for channel, messages in wire.items() if messages))
    return replace(world, sides=put(world.sides, rank, side), at=at, wire=kept)


def drop(world: World, sender: int, receiver: int) -> World:
    return replace(world, wire=tuple((c, messages) for c, messages in world.wire if c[1:] != (sender, receiver)))


def moves(world: World) -> Iterator[World]:
    """Yield all possible next states."""
    for rank, side in enumerate(world.sides):
        if side is None:
            continue
        if side.is_free and world.requests[rank]:
            target, *rest = world.requests[rank]
            next_world = replace(world, requests=put(world.requests, rank, tuple(rest)))
            if (rank, target) in world.unknown or world.sides[target] is not None:
                unreplied = dict(world.unreplied)
                unreplied[rank, target] = (*unreplied.get((rank, target), ()), side.requests + 1)
                next_world = replace(next_world, unreplied=tuple(sorted(unreplied.items())))
                yield after(next_world, rank, *side.request(target))
            else:
                yield next_world  # a rank that is known to be lost gets no request
        if side.phase is Phase.ANSWERING:
            yield after(world, rank, *side.accept())
            if side.away:
                yield after(world, rank, *side.decline())
        if side.phase is Phase.AGREED:
            exchange = world.at[rank]
            assert exchange not in {None, *world.applied[rank]}, "applied twice"
            applied = put(world.applied, rank, world.applied[rank] | {exchange})
            yield after(replace(world, applied=applied), rank, side.applied())
        if world.withdrawals and side.phase in (Phase.REQUESTING, Phase.EXPECTING):
            yield after(replace(world, withdrawals=world.withdrawals - 1), rank, *side.withdraw())
        if world.leaves and not side.away:
            yield after(replace(world, leaves=world.leaves - 1), rank, *side.leave())
        if world.deaths:
            dead = replace(world, deaths=world.deaths - 1, sides=put(world.sides, rank, None))
            dead = replace(dead, wire=tuple((c, messages) for c, messages in dead.wire if c[2] != rank))
            others = {(k, rank) for k, other in enumerate(dead.sides) if other is not None}
            yield replace(dead, unknown=dead.unknown | others)
    for rank, lost in world.unknown:
        if (side := world.sides[rank]) is not None:
            known = replace(drop(world, lost, rank), unknown=world.unknown - {(rank, lost)})
            yield after(known, rank, *side.lose(lost))
    for channel, messages in world.wire:
        (message, number), later = messages[0], messages[1:]
        leader, sender, receiver = channel
        side = world.sides[receiver]
        assert side is not None
        left = replace(world, wire=tuple((c, later if c == channel else on_it) for c, on_it in world.wire))
        left = replace(left, wire=tuple(item for item in left.wire if item[1]))
        if message in (Message.ANSWER, Message.BUSY, Message.SIMULTANEOUS):
            unreplied = dict(world.unreplied)
            request, *after_it = unreplied[receiver, sender]
            unreplied[receiver, sender] = tuple(after_it)
            left = replace(left, unreplied=tuple(sorted(pair for pair in unreplied.items() if pair[1])))
            yield after(left, receiver, *side.receive_answer(message, sender, request, number))
        elif message is Message.REQUEST:
            yield after(left, receiver, *side.receive_request(sender, number))
        else:
            yield after(left, receiver, *side.receive(message, sender, leader))
    if world.breaks:
        for a, b in {(min(c[1:]), max(c[1:])) for c, _ in world.wire}:
            one, other = world.sides[a], world.sides[b]
            if one is not None and other is not None:
                kept = tuple(pair for pair in world.unreplied if set(pair[0]) != {a, b})
                broken = replace(drop(drop(world, a, b), b, a), breaks=0, one_sided=True, unreplied=kept)
                broken = after(broken, a, *one.part(b))
                yield after(broken, b, *other.part(a))


def begin(requests: tuple[tuple[int, ...], ...], **may: int) -> World:
    size = len(requests)
    sides = tuple(Side(rank) for rank in range(size))
    nothing: tuple[frozenset[tuple[int, int]], ...] = (frozenset(),) * size
    return replace(World(sides, requests, at=(None,) * size, applied=nothing), **may)  # type: ignore[arg-type]


def walk(world: World) -> tuple[int, int, set[frozenset[tuple[int, int]]]]:
    """Visit every state; return their number, the number of final states, and the possible final sets of exchanges."""
    seen, frontier, ends, outcomes = {world}, [world], 0, set()
    while frontier:
        here = frontier.pop()
        onward = list(moves(here))
        # a waiting rank must not depend on events that may never happen (a kill, a barrier)
        forced = replace(here, deaths=0, leaves=0, breaks=0, withdrawals=0)
        if not list(moves(forced)):
            ends += 1
            check_end(here)
            outcomes.add(frozenset().union(*here.applied))
        for next_world in onward:
            if next_world not in seen:
                seen.add(next_world)
                frontier.append(next_world)
    return len(seen), ends, outcomes


def check_end(world: World) -> None:
    for rank, side in enumerate(world.sides):
        if side is not None:
            assert side.phase is Phase.IDLE, f"rank {rank} waits for ever: {world}"
            assert not side.waiting
    if world.one_sided:
        return
    for rank, applied in enumerate(world.applied):
        for exchange in applied:
            partners = [k for k, theirs in enumerate(world.applied) if k != rank and exchange in theirs]
            dead = any(side is None for side in world.sides)
            assert partners or dead, f"rank {rank} alone applied {exchange}: {world}"
    living = [world.applied[rank] for rank, side in enumerate(world.sides) if side is not None]
    if all(side is not None for side in world.sides):
        for exchange in frozenset().union(*living):
            assert sum(exchange in applied for applied in living) == 2


@pytest.mark.slow
@pytest.mark.cases("0-0", "1-0")
@pytest.mark.parametrize("leaves", [0, 1])
@pytest.mark.parametrize("deaths", [0, 1])
def test_two_ranks_that_always_request_each_other_agree(deaths: int, leaves: int) -> None:
    states, ends, outcomes = walk(begin(((1, 1), (0, 0)), deaths=deaths, leaves=leaves))
    assert ends
    assert states > 100
    assert max(len(exchanges) for exchanges in outcomes) >= 3
    if not deaths and not leaves:
        assert min(len(exchanges) for exchanges in outcomes) >= 1, "two ranks that send requests have an exchange"


@pytest.mark.parametrize(
    "requests",
    [
        ((1,), (2,), (0,)),  # in a cycle
        ((2,), (0,), (1,)),
        ((1, 2), (0,), (1,)),
        ((2,), (2,), (0,)),
        ((1,), (0, 2), (0,)),
        pytest.param(((1, 2), (2, 0), (0, 1)), marks=pytest.mark.long),
    ],
)
def test_three_ranks_agree_for_every_order_of_requests(requests: tuple[tuple[int, ...], ...]) -> None:
    _, ends, outcomes = walk(begin(requests))
    assert ends
    assert all(outcomes), "there is always at least one exchange"


@pytest.mark.long
@pytest.mark.parametrize("requests", [((1,), (2,), (0,)), ((1,), (0,), (1,)), ((2,), (2,), (0,))])
@pytest.mark.parametrize(("deaths", "leaves"), [(1, 0), (0, 1)])
def test_three_ranks_agree_when_one_is_killed_or_leaves(
    requests: tuple[tuple[int, ...], ...], deaths: int, leaves: int
) -> None:
    states, ends, _ = walk(begin(requests, deaths=deaths, leaves=leaves))
    assert ends
    assert states > 1000


@pytest.mark.slow
@pytest.mark.cases("requests1")
@pytest.mark.parametrize("requests", [((1, 1), (0, 0)), ((1,), (2,), (0,)), ((1,), (0,), (1,)), ((2,), (2,), (0,))])
def test_ranks_agree_when_requests_are_withdrawn(requests: tuple[tuple[int, ...], ...]) -> None:
    states, ends, _ = walk(begin(requests, withdrawals=2))
    assert ends
    assert states > 500


@pytest.mark.parametrize("requests", [((1,), (0,)), ((1,), (0,), (1,))])
def test_no_rank_waits_after_a_link_has_broken(requests: tuple[tuple[int, ...], ...]) -> None:
    walk(begin(requests, breaks=1))


def test_a_waiting_request_is_accepted_when_the_ranks_own_request_fails() -> None:
    side, _ = Side(1).request(2)
    side, outgoing = side.receive_request(0, 1)
    assert (outgoing, side.waiting) == ((), (0,))
    side, outgoing = side.receive_answer(Message.BUSY, 2, request=1)
    assert outgoing[0] == Outgoing(0, Message.ANSWER, 0)
    assert (side.phase, side.partner, side.leads) == (Phase.ANSWERED, 0, False)


def test_a_late_reply_is_not_matched_to_the_next_request() -> None:
    """A late reply to an earlier request is ignored.

    Two requests crossed. The rank received the peer's request first, and completed that exchange before it received the
    reply that the requests were simultaneous.
    """
    side, _ = Side(1).request(0)
    side, _ = side.receive_request(0, 1)
    for message in (Message.GO, Message.PAYLOAD, Message.RECEIVED):
        side, _ = side.receive(message, 0, leader=0)
    side, _ = side.applied().request(0)
    late, outgoing = side.receive_answer(Message.SIMULTANEOUS, 0, request=1)
    assert (late, outgoing) == (side, ())


def test_a_refused_request_is_not_expected() -> None:
    """Rank 0's request was refused because rank 1 was busy; rank 1's own request reaches rank 0 before that refusal."""
    side, _ = Side(1).request(2)
    side, outgoing = side.receive_answer(Message.ANSWER, 2, request=1).side.receive_request(0, 1)
    assert outgoing == (Outgoing(0, Message.BUSY, 0),)
    for message in (Message.PAYLOAD, Message.RECEIVED):
        side, _ = side.receive(message, 2, leader=1)
    side, _ = side.applied().request(0)
    assert side.receive_answer(Message.SIMULTANEOUS, 0, request=2, number=1).side.phase is Phase.IDLE
    assert side.receive_answer(Message.SIMULTANEOUS, 0, request=2, number=2).side.phase is Phase.EXPECTING


def test_a_cancelled_request_is_not_accepted_when_it_arrives_late() -> None:
    side, _ = Side(0).request(1)
    side, _ = side.receive_answer(Message.ANSWER, 1, request=1, number=4)
    for message in (Message.PAYLOAD, Message.RECEIVED):
        side, _ = side.receive(message, 1, leader=0)
    side = side.applied()
    same, outgoing = side.receive_request(1, 4)
    assert (same, outgoing) == (side, (Outgoing(1, Message.SIMULTANEOUS, 1),))
    assert side.receive_request(1, 5).side.phase is Phase.ANSWERING


def test_an_answer_after_a_withdrawal_is_cancelled() -> None:
    side, _ = Side(0).request(1)
    side, _ = side.withdraw()
    side, _ = side.request(2)
    same, outgoing = side.receive_answer(Message.ANSWER, 1, request=1)
    assert outgoing == (Outgoing(1, Message.CANCELLED, 0),)
    assert (same.phase, same.partner) == (Phase.REQUESTING, 2)


def test_a_busy_rank_cannot_send_a_request() -> None:
    side, _ = Side(1).request(2)
    with pytest.raises(ValueError, match=r"rank 1 cannot send a request to rank 0"):
        side.request(0)
