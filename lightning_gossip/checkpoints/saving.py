"""Checkpoints: the consensus model as an ordinary file, with each rank's replica beside it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from lightning_gossip.checkpoints import files, sharded
from lightning_gossip.checkpoints.saved_state import (
    CURRENT_STATE,
    Dumped,
    completed,
    copied,
    in_both,
    parameters_in,
    without,
)
from lightning_gossip.epochs.batches import BatchDistribution
from lightning_gossip.epochs.checkpoint_requests import BY_ALL
from lightning_gossip.integration import hooks as hooks
from lightning_gossip.integration import ranks as ranks
from lightning_gossip.integration import resuming
from lightning_gossip.integration.names import _PATH, pl, rank_zero_warn
from lightning_gossip.integration.run_strategy import RunStrategy, T
from lightning_gossip.replica.consensus.context import ConsensusContext, on_device
from lightning_gossip.replica.consensus.model import Consensus, average_state
from lightning_gossip.replica.models import agree, averaged_buffers, shared_parameters
from lightning_gossip.replica.sharding import along, assembled, sharded_layers


class Checkpoints:
    """Saves and loads the checkpoints of one strategy, also after ``fit``.

    Args:
        strategy: the strategy.
    """

    def __init__(self, strategy: RunStrategy) -> None:
        self._strategy = strategy
        self.saved: dict[str, str] = {}
        """Id of the last save to each path; the latest save is the last entry."""
        # whether rank 0's files are not visible here, so that this rank removes old files on its node
        self._own_disk = False
        self.begin()

    def begin(self) -> None:
        """Reset the state at the start of a call of the Trainer."""
        self._dumped: dict[str, Any] = {}  # state of the module as last written to a checkpoint
        self._replica_state: dict[str, Any] | None = None  # state of this replica while the consensus model is saved
        self._began = time.time()
        self.entry: dict[str, Any] | None = None
        """This package's entry in the checkpoint that training continues from."""
        self.resumed_from: tuple[_PATH, bool | None] | None = None
        """Path of this checkpoint, until its training ends."""

    def what_is_left(self) -> str:
        """Return a message about the last checkpoint."""
        last = next(reversed(self.saved), None)
        return "no checkpoint was saved" if last is None else f"the last checkpoint is {last}"

    # -- resuming ---------------------------------------------------------------------------------------------------

    def agree_on_path(self) -> None:
        """Let ranks that find no checkpoint on their own disk load that of the first rank which does."""

        def choose(own: _PATH | None) -> _PATH | None:
            found = self._strategy.gather(own and str(own))
            return own or next(filter(None, found), None)

        if (trainer := self._strategy.trainer) is not None and not self._strategy.running.membership.joining:
            resuming.choose_path(trainer, choose)

    def resume(self, trainer: pl.Trainer) -> None:
        """Continue from the loaded checkpoint, if there is one."""
        entry = self.entry
        if entry is not None and "state" in entry:
            self._strategy.load_training_state(entry)
            # a donor's state has none: a joining rank draws its own random numbers
            restore = partial(files.restore_rng_state, entry["rng"]) if "rng" in entry else lambda: None
            hooks.before_iterating(trainer, restore)
        elif entry is not None:
            self._strategy.running_exchange.continue_from(entry["step"])

    def end_resumed(self) -> None:
        """Load the consensus model from the checkpoint if its training had already ended.

        Lightning then calls no training hook, and the modules contain the replicas from the replica files.
        """
        if self.resumed_from is not None and self._strategy.options.evaluate == "consensus":
            checkpoint = self._read(*self.resumed_from)
            module = self._strategy.module
            module.on_load_checkpoint(checkpoint)
            self._strategy.load_model_state_dict(checkpoint, strict=module.strict_loading)

    def state_for_joining(self, trainer: pl.Trainer) -> dict[str, Any]:
        """Return the complete checkpoint of this rank, for a process that joins between two steps."""
        checkpoint = ranks.dumped(trainer)
        self._dumped = {}
        return {
            "checkpoint": checkpoint,
            "training": self._strategy.running.state_to_join(),
            "saved": dict(self.saved),
        }

    def take_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Continue from the donor's :meth:`state_for_joining`; return the checkpoint for Lightning."""
        self.saved = dict(state["saved"])
        self.entry = {"state": state["training"]}
        checkpoint: dict[str, Any] = state["checkpoint"]
        return checkpoint

    # -- saving -------------------------------------------------------------------------------------------------------

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Put the consensus model into the module while a checkpoint is saved, so that hooks see it too.

        If this rank ends on an exception, only its own replica is saved.
        """
        if self._strategy.is_alone or self._context is None or self._replica_state is not None:
            yield
            return
        context = self._context
        self._strategy.wait(BY_ALL)
        try:
            with ExitStack() as stack:
                if not (kept := context.kept):
                    stack.enter_context(context.saving())
                with context.replica():
                    self._replica_state = copied(self._strategy.module.state_dict(), context.changed_storages())
                self._dumped = {}
                if kept:
                    stack.enter_context(context.saving())
                yield
        finally:
            self._replica_state = None

    def module_state(self) -> dict[str, Any]:
        """Return the state of the module during a save: the consensus model's, or its own if replicas are evaluated."""
        if self._replica_state is not None and self._dumped:
            return dict(self._dumped)  # a hook calls this method again
        context = self._context
        with context.replica() if context is not None and self._replica_state is None else nullcontext():
            # without a consensus context, nothing is replaced before the copy in `_parted`
            changed_storages = frozenset() if context is None else context.changed_storages()
            self._dumped = copied(self._strategy.module.state_dict(), changed_storages)
        return dict(self._dumped)

    def save(
        self,
        checkpoint: dict[str, Any],
        filepath: _PATH,
        storage_options: Any | None = None,
        batches: BatchDistribution | None = None,
    ) -> None:
        """Save the consensus model at ``filepath``, and during ``fit`` every replica beside it; a collective."""
        if self._strategy.is_alone or not self._strategy.reaches_others:
            if self._is_sharded:
                rank_zero_warn(f"{filepath} is not saved: after an exception, ranks cannot put their shards together.")
            else:
                self._write_file(checkpoint, filepath, storage_options)
            return
        if self._replica_state is None:  # else `saving` has waited
            self._strategy.wait(BY_ALL)
        path, save_id = self._strategy.broadcast((str(filepath), files.new_save_id()))
        replica, consensus = self._parted(checkpoint)
        whole = "optimizer_states" in checkpoint  # not `weights_only`
        replicas = whole and self._consensus is not None  # after `fit`, only the step counter is left of the training
        if replicas:
            replica = self._without_shared(replica, consensus)
            replica = sharded.packed(replica) if self._is_sharded else self._without_copies(replica)
        if self._is_sharded and self._mesh.get_local_rank("replica") == 0:
            consensus = assembled(consensus, self._strategy.module)
        common = batches.state() if replicas and batches is not None else {}
        while True:
            lowest = self._strategy.members[0]
            if replicas:
                self._save_replica(replica, path, save_id, common, storage_options)
            self._strategy.wait("replica files are complete")
            if lowest not in self._strategy.members:
                continue  # no remaining file contains the entries that only the lowest rank saves
            if whole:
                consensus[files.KEY] = self._entry(save_id if replicas else None) | common
            self._write(consensus, path, save_id, replicas, storage_options)
            if not self._strategy.options.elastic:
                break
            self._strategy.wait("the checkpoint is written")
            if lowest in self._strategy.members:
                break  # else it is unknown whether the writer finished
        self.saved.pop(path, None)
        self.saved[path] = save_id  # the latest save is the last entry

    def _entry(self, save_id: str | None) -> dict[str, Any]:
        """Return the entry that describes the ranks with replica files."""
        members = self._strategy.members
        ranks = {"world_size": len(members), "ranks": list(members), "replica_size": self._strategy.ranks_per_replica}
        return {"save_id": save_id, "step": self._strategy.step, **ranks} | (
            {"sharded": True} if self._is_sharded else {}
        )

    def _write(
        self, consensus: dict[str, Any], path: str, save_id: str, replicas: bool, storage_options: Any | None
    ) -> None:
        """Write the checkpoint that refers to the replica files, on rank 0, and remove the files of earlier saves."""
        io = self._strategy.checkpoint_io
        try:
            if replicas and self._strategy.local_rank == 0 and not self._strategy.is_global_zero:
                self._own_disk = not files.exists(files.replica_path(path, save_id, self._strategy.members[0]))
            others = files.other_saves(path, save_id) if self._strategy.is_global_zero or self._own_disk else []
            self._write_file(consensus, path, storage_options)
        except BaseException:
            if self._strategy.is_global_zero:
                files.remove_save(io, path, save_id)
            raise
        if self._strategy.is_global_zero:
            written = {*self.saved, path}

            def tidy() -> None:
                files.remove_saves(io, path, others)
                for folder in files.orphans(path, written, self._began):
                    files.remove(io, folder)

            hooks.after_saving(io, tidy)
        else:  # rank 0 may still be writing: keep the files of the previous `.ckpt` until the next save
            files.remove_saves(io, path, set(others) - {self.saved.get(path)})

    def _save_replica(
        self,
        checkpoint: dict[str, Any],
        path: str,
        save_id: str,
        common: dict[str, Any],
        storage_options: Any | None,
    ) -> None:
        entry = {
            "save_id": save_id,
            "rank": self._strategy.global_rank,
            "strategy": type(self._strategy).__name__,
            "state": self._strategy.running.state_dict(),
            "rng": files.rng_state(),
        }
        file = files.replica_path(path, save_id, self._strategy.global_rank)
        whole = checkpoint | {files.KEY: entry | common | checkpoint.get(files.KEY, {})}
        files.synchronous(self._strategy.checkpoint_io).save_checkpoint(whole, file, storage_options)

    def _parted(self, checkpoint: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return ``checkpoint`` with this replica's state, and with the consensus model's; a collective."""
        state, self._dumped = self._dumped, {}
        if self._replica_state is not None:
            replica, consensus = self._replica_state, state
        else:
            replica, consensus = self._replica_and_consensus(state)
        dumped = Dumped(checkpoint, state)
        own, replaced = dumped.of_replica(replica)
        if replaced:  # a hook replaced these entries, but the replica continues with its own
            own[files.KEY] = {"replaced": replaced}
        ours = set(dict(self._strategy.module.named_buffers())) - averaged_buffers(self._strategy.module)
        of_consensus = partial(dumped.of_consensus, consensus, lambda name: name not in ours)
        saved = self._among_replicas("entries of hooks in a checkpoint", of_consensus)
        if CURRENT_STATE in saved and self._context is not None and self._context.swapped:
            mean = partial(average_state, own[CURRENT_STATE], lambda name: name not in ours)
            saved[CURRENT_STATE] = self._among_replicas("the current state in a checkpoint", mean)
        return own, saved

    def _among_replicas(self, reason: str, function: Callable[[], T]) -> T:
        """Run a collective that compares or averages the tensors of the replicas."""

        def run() -> T:
            with along(self._strategy.module, "replica"):
                return function()

        return self._strategy.collective(reason, run)

    def _replica_and_consensus(self, state: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return this replica's ``state``, which stays unchanged, and the consensus model's; a collective."""
        consensus = self._consensus or self._strategy.make_consensus()
        with on_device(self._strategy.module, self._strategy.root_device):
            if consensus.holds:
                return state, copied(self._strategy.module.state_dict(), consensus.changed_storages())
            self._strategy.build(consensus, "a checkpoint")
            changed_storages = consensus.changed_storages()
            consensus.enter()
            built = copied(self._strategy.module.state_dict(), changed_storages)
            consensus.leave()
            replica = copied(state, changed_storages)
            consensus.forget()
        return replica, built

    def _without_shared(self, replica: dict[str, Any], consensus: Mapping[str, Any]) -> dict[str, Any]:
        """Leave out entries that are equal on all ranks and are in the ``.ckpt``, such as a frozen base model."""
        both = in_both(replica, consensus)
        agreement = self._among_replicas("the common entries of all replicas", partial(agree, both))
        shared = [entry for entry in both if entry not in {*agreement.differing, *agreement.mismatches}]
        entry = {**replica.get(files.KEY, {}), "shared": shared}
        return {**without(replica, shared), files.KEY: entry}

    def _without_copies(self, replica: dict[str, Any]) -> dict[str, Any]:
        """Leave out parameters and optimizer states if the first rank of this replica saves the same ones."""
        first = self._strategy.global_rank // self._strategy.ranks_per_replica * self._strategy.ranks_per_replica
        if first == self._strategy.global_rank:
            return replica
        copies = parameters_in(replica, shared_parameters(self._strategy.module))
        entry = {**replica[files.KEY], "first": first, "copies": copies}
        return {**without(replica, copies), "optimizer_states": [], files.KEY: entry}

    def remove(self, filepath: _PATH) -> None:
        """Remove a checkpoint and its replica files."""
        if self._strategy.is_global_zero:
            self._strategy.checkpoint_io.remove_checkpoint(filepath)
        self.saved.pop(str(filepath), None)
        if self._strategy.is_global_zero or self._own_disk:
            # after the `.ckpt`, which refers to them; a symbolic link has no such folder
            self._strategy.checkpoint_io.remove_checkpoint(files.replica_folder(filepath))

    def load(self, checkpoint_path: _PATH, weights_only: bool | None = None) -> dict[str, Any]:
        """Return this rank's own checkpoint during ``fit``, and else the consensus model; a collective."""
        checkpoint = self._read(checkpoint_path, weights_only)
        entry = checkpoint.get(files.KEY)
        if entry is None or not hooks.is_fitting(self._strategy.trainer):
            return checkpoint
        replica: dict[str, Any] = {}
        problem = ""
        try:
            replica = self._load_replica(entry, checkpoint, checkpoint_path, weights_only)
        except files.ReplicaFileError as error:
            problem = str(error)
        problems = [p for p in self._strategy.gather(problem) if p]
        if problems:  # all ranks load their replicas, or none does
            rank_zero_warn(
                f"Resuming all ranks from the consensus model and rank 0's optimizer state in {checkpoint_path}, not"
                f" from their replicas: {'; '.join(dict.fromkeys(problems))}."
            )
            self.entry = {name: entry[name] for name in entry if name not in ("save_id", "world_size", "ranks")}
            return checkpoint
        self.entry = replica[files.KEY]
        if self._consensus is None:
            self.resumed_from = (checkpoint_path, weights_only)
        else:  # during a fit, as in the learning-rate finder
            self._strategy.load_training_state(self.entry)
        return replica

    def _load_replica(
        self, entry: dict[str, Any], checkpoint: dict[str, Any], path: _PATH, weights_only: bool | None
    ) -> dict[str, Any]:
        if entry["save_id"] is None:
            raise files.ReplicaFileError("it was saved after `fit`, when the replicas' states were gone")
        if entry["world_size"] != (present := len(self._strategy.members)):
            raise files.ReplicaFileError(f"it was saved by {entry['world_size']} ranks, and there are {present} now")
        if (size := entry.get("replica_size", 1)) != self._strategy.ranks_per_replica:
            raise files.ReplicaFileError(
                f"it was saved with {size} ranks in each replica, and there are {self._strategy.ranks_per_replica} now"
            )
        if entry.get("sharded", False) != self._is_sharded:
            raise files.ReplicaFileError("the module is sharded in only one of the two trainings")
        ranks = entry.get("ranks", range(present))  # all ranks, in checkpoints without this entry from earlier versions
        path = files.followed(path)
        rank = ranks[self._strategy.members.index(self._strategy.global_rank)]
        replica = files.load_replica(self._strategy.checkpoint_io, path, entry["save_id"], rank, weights_only)
        replica[files.KEY]["ranks"] = list(ranks)
        if (saved_by := replica[files.KEY]["strategy"]) != type(self._strategy).__name__:
            raise files.ReplicaFileError(f"it was saved by {saved_by}, and this is {type(self._strategy).__name__}")
        if (first_rank := replica[files.KEY].get("first")) is not None:
            first = files.load_replica(self._strategy.checkpoint_io, path, entry["save_id"], first_rank, weights_only)
            replica = completed(replica, replica[files.KEY]["copies"], first)
            replica["optimizer_states"] = first["optimizer_states"]
        if self._is_sharded:
            replica = sharded.unpacked(replica, self._mesh["member"])
        return completed(replica, replica[files.KEY].get("shared", ()), checkpoint)

    @property
    def _is_sharded(self) -> bool:
        return (module := self._strategy.lightning_module) is not None and bool(sharded_layers(module))

    @property
    def _mesh(self) -> Any:
        return self._strategy.module.device_mesh

    @property
    def _consensus(self) -> Consensus | None:
        return None if (run := self._strategy.current_run) is None else run.consensus

    @property
    def _context(self) -> ConsensusContext | None:
        return None if (run := self._strategy.current_run) is None else run.context

    def _read(self, path: _PATH, weights_only: bool | None) -> dict[str, Any]:
        io = self._strategy.checkpoint_io
        return (
            files.mapped(io, path, weights_only)
            if self._is_sharded
            else io.load_checkpoint(path, weights_only=weights_only)
        )

    def _write_file(self, checkpoint: dict[str, Any], path: _PATH, storage_options: Any | None) -> None:
        if self._strategy.is_global_zero:
            self._strategy.checkpoint_io.save_checkpoint(checkpoint, path, storage_options=storage_options)
