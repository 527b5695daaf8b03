"""The one record of who has written a replica's parameters.

=============  =========================================================================================================
writer         how the record learns of it
=============  =========================================================================================================
an optimizer   :meth:`Writes.before_update`, from the run's optimizer hook
an exchange    :meth:`Writes.by_exchange`, the context of each move
the script     what is left between :meth:`Writes.end_step` and the next step: a sample of the values, the version
               counters, and the whole comparison after hooks that have seen the consensus model
=============  =========================================================================================================

An outer step, a server and ``orthogonalize`` each ask through their own :class:`Edits`. Without one, a run records
nothing.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_gossip.replica.sharding import whole
from lightning_gossip.replica.tensors import digests, is_unchanged
from lightning_gossip.replica.updates import parameter_ids
from lightning_gossip.replica.writes.edits import EditFinder
from lightning_gossip.replica.writes.samples import Samples, can_sample
from lightning_gossip.replica.writes.sums import Sums
from lightning_gossip.replica.writes.versions import Versions


class Edits:
    """The script's writes that one reader of the record has not handled yet.

    Attributes:
        names: the edited parameters (:mod:`.edits`). The reader removes those that it has handled.
        writes: by name, the number of writes of any size that version counters have shown. The reader resets them.
    """

    def __init__(self, record: Writes, compares_whole: bool) -> None:
        self.compares_whole = compares_whole
        self.names: set[str] = set()
        self.writes: Counter[str] = Counter()
        self._record = record
        self._were_written: set[str] = set()  # in their last round

    def find(self, names: Collection[str]) -> set[str]:
        """Add those of these parameters that were edited to :attr:`names`, and return them."""
        self._record.look_for_edits(names)
        return self.names.intersection(names)

    def find_for_round(self, names: Collection[str]) -> set[str]:
        """Do what :meth:`find` does in each round, and add the edits of a few elements, which the sample misses.

        Such an edit is a parameter's only write in two rounds: swapping weights in and out takes two writes, and a
        clamp recurs. Whether it has changed a value is unknown the first time; from then on, :mod:`.sums` tells.
        """
        self.find(names)
        written = self.writes.keys() & names
        single = {name for name in written - self._were_written if self.writes[name] == 1}
        self._were_written = self._were_written.difference(names) | written
        for name in written:
            del self.writes[name]
        unseen = self._record.beyond_sample(single)
        self.names |= unseen - self._record.sums.unchanged
        self._record.sums.watch(unseen, in_place_of=written)
        return self.names.intersection(names)

    def frozen_among(self, parameters: Mapping[str, Tensor]) -> set[str]:
        """See :meth:`Writes.frozen_among`."""
        return self._record.frozen_among(parameters)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data."""
        names = self.names | self._record.pending_edits()
        return {"names": sorted(names), "writes": dict(self.writes), "were_written": sorted(self._were_written)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`; from an empty one, without any writes."""
        self.names = set(state.get("names", ()))
        self.writes = Counter(state.get("writes", {}))
        self._were_written = set(state.get("were_written", ()))


class Writes:
    """The record of one replica.

    Args:
        parameters: returns the replica's parameters by name.

    Attributes:
        is_on: whether anything asks this record. If not, the run does not call it.
        has_updated: whether an optimizer has updated the replica since the last step or look. A script may call it in a
            hook after the step, and nothing between those two steps is the script's.
        hashes: of the weights that the last step has left, from :meth:`before_swap` until the next step.
        sums: tells whether the rare writes to a parameter have changed it.
    """

    def __init__(self, parameters: Callable[[], Mapping[str, Tensor]]) -> None:
        self.is_on = False
        self._parameters = parameters
        self._readers: list[Edits] = []
        self._is_in_step = False
        self._trained: Tensor | None = None  # the sample after the last step or exchange
        self.forget()

    def reader(self, compares_whole: bool = False) -> Edits:
        """Return a further reader's view of the script's writes.

        Args:
            compares_whole: whether its ``writes`` include those after :meth:`before_swap`, which takes two hashes.
        """
        self.is_on = True
        self._readers.append(Edits(self, compares_whole))
        return self._readers[-1]

    def forget(self) -> None:
        """Release the parameters. Nothing before the next step is the script's."""
        self.has_updated = False
        self._is_listed = False  # listing the parameters of a large model takes milliseconds, so few steps do it
        self._listed: Mapping[str, Tensor] | None = None
        self._versions = Versions({})
        self.sums = Sums()
        self.hashes: dict[str, str] = {}
        self._untrained: set[str] = set()  # frozen at each update since they were last asked for
        self._watch({})
        for reader in self._readers:
            reader.load_state_dict({})

    # -- what the run reports -----------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Note what the script has written since the last step."""
        self._count_writes()
        self._compare_hashes()
        if not self._is_listed:
            self._list()
        self._is_in_step = True
        if self._readers:
            self._finder.begin_step()
        if self.has_updated:
            self._finder.excuse()

    def before_update(self, optimizer: Optimizer) -> None:
        """Note an update by an optimizer, which may be that of another module."""
        if self.has_updated and not self._untrained:
            return
        own = set(parameter_ids(optimizer))
        self.has_updated |= any(id(whole(p)) in own for p in self._samples.parameters.values())
        parameters = self._versions.parameters
        self._untrained = {n for n in self._untrained if n in parameters and _is_frozen(whole(parameters[n]), own)}

    def end_step(self) -> None:
        """Note the weights that the optimizer and the exchange have left."""
        self._trained = self._samples.take()
        if self._readers:
            self._finder.end_step(self._trained)
            self._count_from_now()
        self._is_in_step = self.has_updated = False

    @contextmanager
    def by_exchange(self) -> Iterator[None]:
        """Return the context in which an exchange writes."""
        has_hashes = bool(self.hashes)
        self._count_writes()
        self._compare_hashes()
        with self._finder.ignoring():
            yield
        if not self._readers:  # else they have the parameters listed
            self._is_listed = False
        if self._trained is not None and not self._is_in_step:
            self._trained = self._samples.take()
            self._count_from_now()
        if has_hashes:
            self._take_hashes()

    def before_swap(self) -> None:
        """Prepare for weights that are replaced, and restored before the next step. Versions cannot tell that."""
        if self._versions.is_counting and not self.hashes:
            self._count_writes()
            self._count_from_now()
            self._take_hashes()

    def after_loading(self) -> None:
        """Count the module's current weights as trained ones, because they are those of a checkpoint."""
        self._trained = None

    def by_hooks(self, names: Collection[str]) -> None:
        """Note the parameters that a whole comparison has shown to be written by the script."""
        for reader in self._readers:
            reader.names.update(names)

    # -- what others ask ----------------------------------------------------------------------------------------------

    def look_for_edits(self, names: Collection[str]) -> None:
        """Tell all readers which of these parameters were edited; one wait for a device."""
        if self._versions.is_counting:
            self._count_writes()
            self._count_from_now()
        if self.has_updated and not self._is_in_step:
            self._finder.excuse()
        self.by_hooks(self._finder.take(names))
        self.has_updated = self._is_listed = False

    def pending_edits(self) -> set[str]:
        """Return the edits that no reader has looked for, without reading the module."""
        return self._finder.pending()

    def beyond_sample(self, names: set[str]) -> set[str]:
        """Return those of these written parameters whose samples are partial, and have never shown a write."""
        names = {name for name in names if not self._samples.covers(name)}
        return names - self._finder.ever_changed() if names else names

    def changed_now(self) -> set[str]:
        """Return the parameters that the script has changed since the last step, perhaps only for a while."""
        return set() if self.has_updated else self._finder.changed_now()

    def has_trained_weights(self) -> bool:
        """Whether the module holds the weights that the last step or exchange has left, or has made no step."""
        if self._trained is None:
            return True
        now = self._samples.take().cpu()
        return now.dtype == self._trained.dtype and torch.allclose(now, self._trained.cpu(), 0, 0, equal_nan=True)

    def frozen_among(self, parameters: Mapping[str, Tensor]) -> set[str]:
        """Return the parameters that no optimizer could write since the last call, because they were frozen."""
        frozen = {name for name in self._untrained if name in parameters and not parameters[name].requires_grad}
        self._untrained.update(parameters)
        return frozen

    # -- checkpoints --------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the state without reading the module. Each reader saves its own."""
        own = {"watched": list(self._samples.parameters), "untrained": sorted(self._untrained)} | self.sums.state_dict()
        state = self._finder.state_dict() | own
        return state | {"left": None} if self.has_updated else state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`."""
        parameters = self._parameters()
        if parameters.keys() >= set(state["watched"]):  # else a hook will add or rename them again
            self._watch({name: parameters[name] for name in state["watched"]})
            self._finder.load_state_dict(state)
        self._untrained = set(state.get("untrained", ()))
        self.sums.load_state_dict(state)

    # -- inside -------------------------------------------------------------------------------------------------------

    def _count_from_now(self) -> None:
        self._versions.note()
        self.sums.note(self._versions.parameters)

    def _count_writes(self) -> None:
        writes = self._versions.take()
        if writes and not self.has_updated:
            self.sums.compare(self._versions.parameters, writes)
            for reader in self._readers:
                if not (reader.compares_whole and self.hashes):
                    reader.writes.update(writes)

    def _take_hashes(self) -> None:
        if any(reader.compares_whole for reader in self._readers):
            self.hashes = _hashes({name: p for name, p in self._parameters().items() if p.requires_grad})

    def _compare_hashes(self) -> None:
        if not self.hashes:
            return
        now = _hashes({name: p for name, p in self._parameters().items() if name in self.hashes})
        for reader in self._readers:
            if reader.compares_whole:
                reader.writes.update(name for name, found in now.items() if found != self.hashes[name])
        self.hashes = {}

    def _list(self) -> None:
        parameters = self._parameters()
        if is_unchanged(parameters, self._listed):
            self._is_listed = True
            return
        known = self._versions.parameters.keys() | self._samples.parameters.keys()
        trained = {name: p for name, p in parameters.items() if p.requires_grad or name in known}
        self._versions = Versions(trained)
        sampled = can_sample(trained)
        device = next((p.device for p in sampled.values()), None)
        if list(sampled) != list(self._samples.parameters) or device != self._finder.device:
            if self._readers:
                self.look_for_edits(self._samples.parameters)
            self._watch(sampled)
        self._samples.parameters = sampled
        self._listed = parameters
        self._is_listed = True

    def _watch(self, parameters: dict[str, Tensor]) -> None:
        self._listed = None
        self._samples = Samples(parameters)
        self._finder = EditFinder(self._samples)
        self._trained = None


def _is_frozen(parameter: Tensor, updated: Collection[int]) -> bool:
    """An optimizer also updates a parameter that was frozen after its backward pass."""
    return not parameter.requires_grad and (id(parameter) not in updated or parameter.grad is None)


def _hashes(parameters: Mapping[str, Tensor]) -> dict[str, str]:
    return {name: value.hex() for name, value in digests(parameters).items()}
