"""The state of a rank's exchange, as ``Run.state_dict`` of earlier releases returned it."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from lightning_gossip.compression.select import CODECS
from lightning_gossip.formats import NUMBERED, format_of
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.rules.outer import OuterStep

State = dict[str, Any]

_PARTS = 8  # into which adaptive rounds divide the model
_SIGN_LEVELS = {1: 3, 8: 7, 16: 15, 32: 31}  # the sizes of the groups, up to 0.4


def migrated(state: Mapping[str, Any], module: nn.Module, arguments: Mapping[str, Any]) -> State:
    """Return ``state`` in today's format, and leave the given one unchanged.

    Args:
        state: the state.
        module: the replica that continues from it.
        arguments: those of the scheme that continues from it.

    Raises:
        NewerFormat: if a later release has stored it.
    """
    result = dict(state)
    if format_of(state, "The state of the exchange") < 1:
        result = _from_unnumbered(result, module, arguments)
    return result | NUMBERED


def _from_unnumbered(state: State, module: nn.Module, arguments: Mapping[str, Any]) -> State:
    state = {"consensus": "", "copies": {}, "trained": [], "owned": []} | state
    if "stats" in state:
        state["stats"] = _with_bytes_received(state["stats"])
    if "orthogonalizer" in state:
        state["orthogonalizer"] = {"damping": {}} | state["orthogonalizer"]
    in_flight = state.get("in_flight")
    if "worker" in state:
        state["worker"] = _worker(state["worker"], module)
    elif isinstance(in_flight, dict):
        partners = [in_flight["partner"]] * len(in_flight["received"])  # up to 0.4, only the first one was saved
        state["in_flight"] = {"anchor": {}, "received_from": partners} | in_flight
        if "outer" in state:
            state = _outer_gossip(state)
    elif isinstance(in_flight, list):
        state = _rounds(state, module, arguments)
    return state


def _outer_gossip(state: State) -> State:
    """Up to 0.11, the global parameters held the pending move, and a flat buffer held their own values."""
    saved = state["in_flight"]
    starts = state["outer"]["starts"]
    moves = {name: starts[name] for name in saved["names"]}
    exact = saved["own"] if saved.get("proposal") is None else saved["proposal"]
    proposed = FlatBuffer(FlatLayout(moves), exact).views
    outer = state["outer"] | {"starts": starts | proposed}
    return state | {"outer": outer, "in_flight": saved | {"proposal": {"moves": moves, "factor": 1.0}}}


def _worker(worker: State, module: nn.Module) -> State:
    trainable = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
    # up to 0.9, a pull could leave a rounding error between the parameters and their base
    missing = {"names": trainable, "averaged": [], "is_exact": False}
    return missing | worker | {"stats": _with_bytes_received(worker.get("stats", {}))}


def _with_bytes_received(stats: State) -> State:
    """Estimate what was not counted up to 0.11. Peers receive as much as they send, and a pull has a push's size."""
    ratio = stats["pulls"] / stats["pushes"] if stats.get("pushes") else 1
    return {"bytes_received": round(ratio * stats.get("bytes_sent", 0))} | stats


def _rounds(state: State, module: nn.Module, arguments: Mapping[str, Any]) -> State:
    state = {"new": []} | state
    if "samples" in state:
        state = _adaptive(state)
    dtypes = {name: tensor.dtype for name, tensor in (*module.named_parameters(), *module.named_buffers())}
    rounds = []
    for saved in state["in_flight"]:
        saved = {"rows": None} | saved
        tensors = _tensors_of(saved, state["outer"]["starts"], dtypes)
        layouts = (FlatLayout(tensors, codec) for codec in (None, *CODECS.values()))
        # up to 0.3, this was the layout of the payload
        if sent := next((layout for layout in layouts if layout.fingerprint == saved["layout"]), None):
            saved["layout"] = sent.unrounded.fingerprint
            if "drift" in saved:
                step = OuterStep(arguments.get("outer_lr", 1.0), arguments.get("outer_momentum", 0.0))
                saved["move"], state["outer"] = _after_outer_step(saved, sent, state["outer"], step)
        rounds.append(saved)
    return state | {"in_flight": rounds}


def _adaptive(state: State) -> State:
    code = state.get("code")
    entry = state["entry"]
    if entry is not None and isinstance(entry["own_samples"], int):
        entry = entry | {"own_samples": [entry["own_samples"]] * _PARTS}
    unsent = [int(state["samples"])] * _PARTS
    return {"unsent": unsent} | state | {"entry": entry, "code": _SIGN_LEVELS.get(code, code) if code else code}


def _tensors_of(saved: State, starts: Mapping[str, Tensor], dtypes: Mapping[str, torch.dtype]) -> dict[str, Tensor]:
    """Return tensors without data, with the shapes and dtypes of those in a round."""
    tensors = {}
    for name in saved["names"]:
        shape = list(starts[name].shape)
        dim = next((dim for dim, length in enumerate(shape) if length > 1), None)
        if saved["rows"] and dim is not None:
            low, high = saved["rows"][name]
            shape[dim] = high - low
        tensors[name] = torch.empty(shape, dtype=dtypes.get(name, starts[name].dtype), device="meta")
    return tensors


def _after_outer_step(saved: State, sent: FlatLayout, outer: State, step: OuterStep) -> tuple[Tensor, State]:
    """Return the move of a replica and the outer state after a round. 0.2.0 saved its mean, and made the step later."""
    moves = FlatBuffer(sent.unrounded, saved["drift"].clone())
    outer = {part: {name: value.clone() for name, value in values.items()} for part, values in outer.items()}
    if saved["finite"]:
        for name, mean in FlatBuffer(sent, saved["mean"]).views.items():
            start = outer["starts"][name]
            velocities = [outer["velocities"][name]] if name in outer["velocities"] else []
            step.descend([moves.views[name]], [start], velocities, [mean.to(start.dtype, copy=True)])
    return moves.storage, outer
