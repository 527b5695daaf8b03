"""The formulas of ``period="auto"``: the time from one sync to the next, and the weights of the replicas.

Replica i has trained n_i samples since its last round. A round takes the weighted mean of the pseudo-gradients:

    Δ = Σ_i √n_i (a − θ_i) / Σ_i √n_i

In simulations, equal weights lose to one node alone if the second one is ten times slower, and weights n_i waste
most of a node that is three times slower. √n_i was as good as the better one of the two in both cases.

On a slow link, rounds carry parts of the model in turn, each as soon as the last has arrived. A part arrives after few
steps, and that short delay is the gain: whole rounds without a rest were worse than with one. So were parts with an
outer momentum of 0.9, which then makes more outer steps; rounds with an outer step stay whole.

With ``wire_dtype="auto"``, a link that is too slow for 4 bits carries signs, q_i = signs(a − θ_i), from each replica to
all. A replica keeps the residual in its weights, for later rounds (error feedback):

    Δ = Σ_i √n_i q_i / Σ_i √n_i;   a ← a − Δ;   θ_i ← θ_i + q_i − Δ

A *code* is a level of :mod:`~lightning_gossip.compression.select`: the group size of the signs, or 0 for 4 bits.
"""

import math
from collections.abc import Sequence

from lightning_gossip.compression.select import level_within, sign_levels

LEAST_STEPS = 15
"""Steps of the fastest replica between two rounds. Shorter periods cost time, and an outer momentum overshoots."""

TRANSFERS = 4
"""Transfers between two rounds. Steps during a transfer start from old parameters, and are worth less than others."""

OWN_WORK = 0.03
"""Largest share of its time in which a replica prepares and applies rounds instead of training."""

PARTS = 8
"""Most parts of the model. With a transfer of 50 steps, 16 were no better in the simulation."""

LEAST_PART = 2**16
"""Fewest elements of a part: the time of a smaller transfer does not depend on its size."""

ROUND_TRIPS = 1.5
"""Round trips within a transfer: half a one each for the header, the reduce-scatter and the all-gather."""

CYCLE = 24
"""Most steps in which a code should carry the whole model. The next narrower one needs about 15."""

FINAL_SHARE = 0.05
"""Largest share of the training time that the final average may spend on sending more bits than a round does."""


def signs_for(ranks: int, elements: int) -> list[int]:
    """Return the codes of signs that halve the bits, the widest first; none for a model too small for parts."""
    return sign_levels(ranks) if elements >= PARTS * LEAST_PART else []


def code_for(ranks: int, elements: int, bit_seconds: float, step: float, own: float, measured: int = 0) -> int:
    """Return the widest code that keeps the parts going round, or else the narrowest.

    The whole model must pass within :data:`CYCLE` steps, or within the interval that :data:`OWN_WORK` imposes if that
    is longer.

    Args:
        ranks, elements: number of replicas, and of elements that they exchange.
        bit_seconds: time of a bit on the link.
        step: duration of the fastest replica's step.
        own: time for which a round of the whole model keeps a replica from training.
        measured: the code with which the link was measured. The result is at most one code wider, because a short
            transfer may pass at once on a link that is slow for longer ones.
    """
    codes = [0, *signs_for(ranks, elements)]
    cycle = max(CYCLE * step, own / OWN_WORK)
    widest = max((code for code in codes if code < measured), default=0)
    return level_within(codes[codes.index(widest) :], ranks, _bits_within(cycle, elements, bit_seconds))


def final_code(ranks: int, elements: int, bit_seconds: float, trained_seconds: float) -> int:
    """Return the most precise code whose transfer takes at most :data:`FINAL_SHARE` of ``trained_seconds``."""
    bits = _bits_within(FINAL_SHARE * trained_seconds, elements, bit_seconds)
    return level_within([0, *signs_for(ranks, elements)], ranks, bits)


def _bits_within(seconds: float, elements: int, bit_seconds: float) -> float:
    """Return the bits for each element that the link carries in this time."""
    return seconds / max(elements * bit_seconds, 1e-12)


def parts_for(step_seconds: Sequence[float], transfer_seconds: float, round_trip: float, elements: int) -> int:
    """Return the number of parts that rounds carry in turn: a power of two, and 1 if the link is fast enough.

    A part takes at least as long as the waits around it: for the ends of steps, and for two round trips. With
    ``min_replicas`` the ranks also vote on each round, so the caller passes twice the round-trip time.

    Args:
        step_seconds: duration of a step on each replica.
        transfer_seconds: duration of the transfer of the whole model.
        round_trip: the round-trip time of the link, in seconds.
        elements: the element count of the exchanged parameters.
    """
    if TRANSFERS * transfer_seconds <= LEAST_STEPS * min(step_seconds):
        return 1
    waits = max(2 * min(step_seconds), max(step_seconds), 2 * round_trip, 1e-9)
    fitting = min(PARTS, elements // LEAST_PART, (transfer_seconds - ROUND_TRIPS * round_trip) / waits)
    return 1 << int(math.log2(max(1, fitting)))


def seconds_between_rounds(
    step_seconds: Sequence[float], transfer_seconds: float, own_seconds: float = 0.0, parts: int = 1
) -> float:
    """Return the least seconds of training from one round to the next.

    A round of the whole model waits for :data:`LEAST_STEPS`, :data:`TRANSFERS` and :data:`OWN_WORK`. Parts follow each
    other without a rest, so one transfer is enough for all of them. Every round also waits for one step of the slowest
    replica, so that all replicas contribute to it.

    Args:
        step_seconds: duration of a step on each replica.
        transfer_seconds: duration of the whole model's transfer, once all replicas have begun it.
        own_seconds: time for which a round of the whole model keeps a replica from training.
        parts: number of parts that rounds carry in turn.
    """
    transfers = TRANSFERS if parts == 1 else 1
    whole = max(LEAST_STEPS * min(step_seconds), transfers * transfer_seconds, own_seconds / OWN_WORK)
    return max(whole / parts, max(step_seconds))


def seconds_before_rest(transfer_seconds: float) -> float:
    """Return the seconds before a blocking sync in which no other round begins: it would have to wait for that one."""
    return TRANSFERS / 2 * transfer_seconds


def weight_of(samples: float) -> float:
    """Return the weight of a replica that has trained this number of samples since its last round."""
    return math.sqrt(samples)
