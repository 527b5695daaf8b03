"""Reader for TensorBoard event files. A run becomes one table per rank, and a curve per tag with its spread."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any, override

import numpy as np
import pandas as pd
import yaml
from tbparse import SummaryReader
from tensorboard.backend.event_processing.event_file_loader import RawEventFileLoader
from tensorboard.compat.proto.event_pb2 import Event

from lightning_gossip.formats.run_folders import at_common_steps, received_tag
from lightning_gossip.tools.logged_steps import Record, at_updates, evaluated_models, without_abandoned
from lightning_gossip.tools.recorded_fits import RecordedFit, recorded_fits

_EVENT_FILES = "*tfevents*"
_FRAME_BYTES = 16  # length of a record, its checksum, and the checksum of the data
_RECORD = b'{"lightning_gossip": '  # the start of a record of the logger
VALIDATION_WORDS = {"val", "valid", "validation"}
_COUNTS_UPDATES = r"(?:.*-)?(?:gossip/|downpour/|epoch$)"
_MONITORED = re.compile(r"(.*-|)(?:gossip|downpour)/(?:bytes_sent|consensus_distance)")


class UnreadableRunError(Exception):
    """A run cannot be read; the message gives the reason."""


@dataclass(frozen=True, eq=False)
class Run:
    """One run of one or several ranks.

    Args:
        path: folder of the run.
        metadata: content of its ``metadata.json``; empty if there is none.
        ranks: a table of scalars for each rank, with the columns ``tag``, ``step``, ``seconds`` (since training began)
            and ``value``.
        prefix: what :meth:`for_report` has removed from the start of the tags.
        model: the evaluated model, if the logger has recorded the same one for all scalars.
        parts: if it has recorded several, a run for each; see :meth:`by_model`.
        hparams: content of its ``hparams.yaml``, with every value as text; empty if there is none. A module is a dict
            of its class under the key ``""``, its public attributes and its children.
        unread: a sentence for each file of which a part, or all, could not be read.
        fits: those that the logger has recorded.
    """

    path: Path
    metadata: dict[str, Any]
    ranks: dict[int, pd.DataFrame]
    prefix: str = ""
    model: str | None = None
    parts: tuple[Run, ...] = ()
    hparams: dict[str, Any] = field(default_factory=dict)
    unread: tuple[str, ...] = ()
    fits: tuple[RecordedFit, ...] = ()

    def for_report(self) -> list[Run]:
        """Return a run for each logger's ``prefix`` in this folder, without it and with steps that count updates."""
        prefixes = sorted({found[1] for found in map(_MONITORED.fullmatch, self.tags) if found}) or [""]
        owners = {tag: max(filter(tag.startswith, prefixes), key=len, default=None) for tag in self.tags}
        logged = pd.concat(self.ranks.values())
        runs = []
        spans = logged.groupby(logged["tag"].map(owners).to_numpy())["seconds"].agg(["min", "max"])
        for prefix in prefixes:
            names = {tag: tag.removeprefix(prefix) for tag, owner in owners.items() if owner in (prefix, None)}
            start = max(spans["max"][spans["max"] < spans["min"][prefix]], default=0.0)  # the previous one's end
            runs.append(self._of_prefix(prefix, names, start))
        return runs

    def _of_prefix(self, prefix: str, names: Mapping[str, str], start: float) -> Run:
        """Return the run with only the tags in ``names``, under these names, and with seconds since ``start``."""
        validated = {name for name in names.values() if VALIDATION_WORDS.intersection(_words(name))}
        ranks = {}
        for rank, frame in self.ranks.items():
            own = frame[frame["tag"].isin(names)]
            if len(own):
                renamed = own.assign(tag=own["tag"].map(names), seconds=own["seconds"] - start)
                ranks[rank] = at_updates(renamed, validated)
        parts = tuple(part._of_prefix(prefix, names, start) for part in self.parts)
        fits = tuple(fit for fit in self.fits if prefix in ("", f"{fit.start['prefix']}-"))
        return replace(self, ranks=ranks, prefix=prefix, parts=parts, fits=fits)

    def by_model(self) -> dict[str, Run]:
        """Return a run for each evaluated model, with the values that were logged for it, in the order of evaluation.

        A script may test the replicas and then their consensus, with the same tag and step. ``ranks`` has only the
        later value. The tags of ``GossipMonitor`` are in all of these runs.
        """
        return {part.evaluated: part for part in self.parts or (self,)}

    @property
    def has_finished(self) -> bool | None:
        """Whether the last ``fit`` has reached its end; None if the logger has not recorded that."""
        return self.fits[-1].has_finished if self.fits else None

    @property
    def strategy(self) -> str:
        """Class name of the strategy, without its module; empty if unknown."""
        strategy = self.metadata.get("strategy")
        return str(strategy.get("class", "")).rsplit(".", 1)[-1] if isinstance(strategy, dict) else ""

    @property
    def evaluated(self) -> str:
        """Model that was evaluated: ``"consensus"``, ``"replica"`` or ``"first replica"``; empty if unknown.

        If there are several (:meth:`by_model`), or the folder has no record, it is the strategy's ``evaluate``.
        """
        return _evaluate_argument(self.metadata) if self.model is None else self.model

    @property
    def world_size(self) -> int | None:
        """Number of ranks; None if it is not known, as with a logger that writes on rank 0 only."""
        has_rank_folders = any(self.path.glob("rank_*/"))
        return self.metadata.get("world_size") or (len(self.ranks) if has_rank_folders else None)

    @cached_property
    def tags(self) -> set[str]:
        """All tags that any rank logged."""
        return {tag for frame in self.ranks.values() for tag in frame["tag"].unique()}

    def curve(self, tag: str | None, windows: int | None = None) -> pd.DataFrame | None:
        """Return the mean and the spread of ``tag`` over the ranks; None if no rank logged it.

        If ranks logged at different steps, their values are interpolated linearly between their first and last step.

        Args:
            tag: name of the tag; None returns None.
            windows: if a rank has more values, each rank's are first averaged over this number of equal spans of steps.

        Returns:
            A table with the columns ``step``, ``seconds`` (mean over ranks), ``mean``, ``low``, ``high`` and ``ranks``
            (number of ranks in the mean).
        """
        if not (tables := self._tables(tag)):
            return None
        if windows is not None and self.most_values(tag) > windows:
            last = max(table["step"].max() for table in tables)
            tables = [_averaged(table, float(last) / windows) for table in tables]
        steps = np.unique(np.concatenate([table["step"].to_numpy(dtype=float) for table in tables]))

        def on_all_steps(column: str) -> np.ndarray:
            outside = {"left": np.nan, "right": np.nan}
            return np.array([np.interp(steps, table["step"], table[column], **outside) for table in tables])

        values = on_all_steps("value")
        seconds = on_all_steps("seconds")
        finite = pd.DataFrame(np.where(np.isinf(values), np.nan, values))  # its reductions leave out nan
        spread = {"mean": finite.mean(), "low": finite.min(), "high": finite.max()}
        ranks = np.sum(~np.isnan(seconds), axis=0)
        return pd.DataFrame({"step": steps, "seconds": np.nanmean(seconds, axis=0), **spread, "ranks": ranks})

    def evaluations(self, tag: str | None) -> pd.DataFrame | None:
        """Return what :meth:`curve` does for a result of validations, with one row for each and no interpolation."""
        if not (tables := self._tables(tag)):
            return None
        points = pd.concat(at_common_steps(tables)).astype({"step": float}).replace([np.inf, -np.inf], np.nan)
        spread = {"mean": ("value", "mean"), "low": ("value", "min"), "high": ("value", "max")}
        return points.groupby("step", as_index=False).agg(
            seconds=("seconds", "mean"), **spread, ranks=("value", "size")
        )

    def most_values(self, tag: str | None) -> int:
        """Return the largest number of values of ``tag`` that a rank has logged."""
        return max(map(len, self._tables(tag)), default=0)

    def ranks_at(self, tag: str | None, steps: pd.Series) -> np.ndarray:
        """Return how many ranks logged ``tag`` at each of ``steps``."""
        return np.sum([steps.isin(table["step"]) for table in self._tables(tag)], axis=0)

    def last(self, tag: str | None) -> np.ndarray:
        """Return the last value of ``tag`` for each rank that logged it."""
        return np.array([table["value"].iloc[-1] for table in self._tables(tag)])

    def _tables(self, tag: str | None) -> list[pd.DataFrame]:
        tag = tag and tag.removeprefix(self.prefix)
        tables = (frame[frame["tag"] == tag] for frame in self.ranks.values())
        return [table for table in tables if len(table)]

    def monitor_tag(self, name: str) -> str:
        """Return the tag of a quantity of ``GossipMonitor``, under the one of its two prefixes that this run has."""
        return f"gossip/{name}" if f"gossip/{name}" in self.tags else f"downpour/{name}"

    def received_tag(self) -> str:
        """Return the tag whose mean over the ranks is the bytes received."""
        return received_tag(self.monitor_tag("bytes_received"), self.tags)

    def validation_tag(self, quantity: str, *, consensus: bool = False) -> str | None:
        """Return the tag of a validation quantity; see :func:`choose_tag`."""
        return choose_tag(self.tags, quantity, VALIDATION_WORDS, consensus=consensus)

    def training_loss_tag(self) -> str | None:
        """Return the tag of the training loss, if the run has no validation loss to show instead."""
        if self.validation_tag("loss"):
            return None
        others = filter(self.tags.__contains__, ("loss", "loss_epoch", "train_loss_step", "loss_step"))
        return choose_tag(self.tags, "loss", {"train", "training"}) or next(others, None)

    def test_tag(self, quantity: str) -> str | None:
        """Return the tag of a test quantity; see :func:`choose_tag`."""
        return choose_tag(self.tags, quantity, {"test"})


def choose_tag(
    tags: Sequence[str] | set[str], quantity: str, stage: set[str], *, consensus: bool = False
) -> str | None:
    """Find the tag of a quantity by its name; return None if there is none.

    A tag is split into words at all characters other than letters and digits. It must have a word from ``stage`` and a
    word that begins with ``quantity`` (``val_acc``, ``valid/accuracy``, ``validation-Acc_epoch``). It must not contain
    values of single batches (``_step``). It must have the word ``consensus`` if ``consensus`` is set, and must not have
    it otherwise. If several tags match, the one with the fewest words is returned, or else the alphabetically first.

    Args:
        tags: tags to choose from.
        quantity: beginning of the word, for example ``"acc"`` or ``"loss"``.
        stage: words for the stage, for example ``{"val"}``.
        consensus: whether to find the value of the consensus model that is logged in addition to the replicas'.
    """

    def fits(words: list[str]) -> bool:
        is_stage = bool(stage.intersection(words)) and any(word.startswith(quantity) for word in words)
        return is_stage and "step" not in words and ("consensus" in words) == consensus

    split = {tag: _words(tag) for tag in tags}
    return min((tag for tag in tags if fits(split[tag])), key=lambda tag: (len(split[tag]), tag), default=None)


def _words(tag: str) -> list[str]:
    return re.findall(r"[a-z]+|\d+", tag.lower())


def find_runs(path: Path) -> Iterator[Path]:
    """Yield the run folders in ``path``, including ``path`` itself: folders with ``rank_*`` folders or event files.

    Folders named ``version_*`` are always yielded, so that empty ones can be reported.

    Raises:
        UnreadableRunError: if ``path`` does not exist.
    """
    if not path.is_dir():
        raise UnreadableRunError("no such folder")
    folders = sorted(
        (entry for entry in path.iterdir() if entry.is_dir() and not entry.is_symlink()), key=_natural_order
    )
    if any(path.glob("rank_*/")) or any(path.glob(_EVENT_FILES)):
        yield path
        yield from (folder for folder in folders if any(folder.glob("rank_*/")) and (folder / "metadata.json").exists())
        return
    below = [run for folder in folders for run in find_runs(folder)]
    yield from below
    if not below and path.name.startswith("version_"):
        yield path


def read_run(path: Path, *resumes: Path) -> Run:
    """Read one run folder, without the values that a resume from an earlier checkpoint has abandoned.

    Only resumes that ``RankTensorBoardLogger`` has recorded count. Otherwise all values stay, and of a step that was
    logged twice, the last. An event file is read up to its first record that is cut off or damaged, as in TensorBoard.

    Args:
        resumes: further folders, in which the run has continued.

    Raises:
        UnreadableRunError: if there are no scalars, or ``metadata.json`` is damaged.
    """
    folders = _rank_folders([path, *resumes])
    unread: list[str] = []
    read = {rank: _read_rank(own, unread) for rank, own in sorted(folders.items())}
    files = {rank: tables for rank, (tables, _, _) in read.items()}
    frames = [table for tables in files.values() for table in tables]
    if not frames:
        raise UnreadableRunError("no scalars in its event files" if _event_files(path) else "no event files")
    metadata = _read_metadata(path / "metadata.json")
    later = [time for folder in resumes for time in _start_times(_read_metadata(folder / "metadata.json"))]
    starts = sorted([*_start_times(metadata), *later])
    _add_seconds(frames, starts, [time for _, opened, _ in read.values() for time in opened])
    scalars = {rank: pd.concat(tables, ignore_index=True) for rank, tables in files.items() if tables}
    records = {rank: of_logger for rank, (_, _, of_logger) in read.items()}
    if not (kept := without_abandoned(scalars, records)):
        raise UnreadableRunError("a resume has abandoned all its scalars")
    hparams = _read_hparams(path / "hparams.yaml", unread)
    ranks = {rank: _latest(frame) for rank, frame in kept.items()}
    run = Run(path, metadata, ranks, hparams=hparams, unread=tuple(unread), fits=recorded_fits(records))
    return _with_models(run, kept, records)


def _rank_folders(paths: Sequence[Path]) -> dict[int, list[Path]]:
    folders: dict[int, list[Path]] = {}
    for path in paths:
        own = {int(folder.name[5:]): folder for folder in path.glob("rank_*/") if folder.name[5:].isdigit()}
        for rank, folder in (own or {0: path}).items():
            folders.setdefault(rank, []).append(folder)
    return folders


def _with_models(run: Run, scalars: Mapping[int, pd.DataFrame], records: Mapping[int, Sequence[Record]]) -> Run:
    """Return ``run`` with its evaluated model, or with a part for each of several."""
    labels = {rank: evaluated_models(frame, records[rank], run.evaluated) for rank, frame in scalars.items()}
    models = [str(model) for model in pd.unique(np.concatenate(list(labels.values())))]
    if len(models) == 1:
        return replace(run, model=models[0])
    parts = []
    for model in models:
        ranks = {}
        for rank, frame in scalars.items():
            own = frame[(labels[rank] == model) | frame["tag"].str.match(_COUNTS_UPDATES)]
            if len(own):
                ranks[rank] = _latest(own)
        parts.append(replace(run, ranks=ranks, model=model))
    return replace(run, parts=tuple(parts))


def _evaluate_argument(metadata: Mapping[str, Any]) -> str:
    strategy = metadata.get("strategy")
    arguments = strategy.get("arguments") if isinstance(strategy, dict) else None
    return str(arguments.get("evaluate", "")) if isinstance(arguments, dict) else ""


def _event_files(path: Path) -> list[Path]:
    return sorted([*path.glob(_EVENT_FILES), *path.glob(f"rank_*/{_EVENT_FILES}")])


def _read_rank(folders: Sequence[Path], unread: list[str]) -> tuple[list[pd.DataFrame], list[float], list[Record]]:
    """Return the scalars in each of a rank's files, the Unix times of their opening, and the logger's records."""
    frames = []
    opened = []
    of_logger = []
    for file in (file for folder in folders for file in sorted(folder.glob(_EVENT_FILES))):
        size = file.stat().st_size  # read first, because a run in progress appends records
        # the event reader stops at a damaged record without an error
        records = list(RawEventFileLoader(str(file)).Load())
        whole = sum(len(record) + _FRAME_BYTES for record in records)
        if whole < size:
            name = f"{file.parent.name}/{file.name}"
            unread.append(f"{name} is cut off or damaged, and only {whole} of {size} bytes are read")
        opened += [Event.FromString(record).wall_time for record in records[:1]]
        for event in (Event.FromString(record) for record in records if _RECORD in record):
            message = event.log_message.message
            if message.startswith(_RECORD.decode()):
                of_logger.append(json.loads(message) | {"time": event.wall_time, "step": event.step})
        scalars = SummaryReader(str(file), event_types={"scalars"}, extra_columns={"wall_time"}).scalars
        if len(scalars):
            frames.append(scalars)
    return frames, opened, of_logger


def _latest(frame: pd.DataFrame) -> pd.DataFrame:
    """Return a rank's scalars by step. If a step was logged twice (after a resume), keep the last value."""
    last = frame.sort_values("wall_time", kind="stable").drop_duplicates(["tag", "step"], keep="last")
    return last.sort_values(["tag", "step"], ignore_index=True)


def _read_metadata(file: Path) -> dict[str, Any]:
    try:
        metadata = json.loads(file.read_text())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise UnreadableRunError(f"{file.name} cannot be read: {error}") from error
    return metadata if isinstance(metadata, dict) else {}


class _HparamsLoader(yaml.BaseLoader):
    """Lightning writes tags of Python objects. This loader constructs none, and leaves out the state of modules."""

    @override
    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        values = super().construct_mapping(node, deep)
        children = values.get("_modules")
        if children is None or "training" not in values:
            return values
        public = {name: value for name, value in values.items() if not name.startswith("_") and name != "training"}
        return {"": node.tag.rpartition(".")[2], **public, **(children if isinstance(children, dict) else {})}


def _read_hparams(file: Path, unread: list[str]) -> dict[str, Any]:
    try:
        hparams = yaml.load(file.read_bytes(), _HparamsLoader)
    except FileNotFoundError:
        return {}
    except (OSError, yaml.YAMLError) as error:
        unread.append(f"{file.name} cannot be read: {error}")
        return {}
    return hparams if isinstance(hparams, dict) else {}


def _start_times(metadata: dict[str, Any]) -> list[float]:
    """Return the times at which the run was started and resumed, in ascending order (Unix time)."""
    try:
        stamps = [record.get("start_time") for record in (*metadata.get("earlier", []), metadata)]
        return sorted(datetime.fromisoformat(stamp).timestamp() for stamp in stamps if stamp is not None)
    except (AttributeError, TypeError, ValueError) as error:
        raise UnreadableRunError(f"start time in metadata.json cannot be read: {error}") from error


def _add_seconds(frames: list[pd.DataFrame], starts: list[float], opened: list[float]) -> None:
    """Convert wall times to running time: the time between the end of a run and its resume does not count.

    The running time begins when the first file is opened, if known, because loading and launching are not training.
    """
    times = np.concatenate([frame["wall_time"].to_numpy(dtype=float) for frame in frames])
    starts = starts or [times.min()]
    ran_before, offsets = 0.0, []
    for start, end in zip(starts, [*starts[1:], np.inf], strict=True):
        within = times[(times >= start) & (times < end)]
        first, last = (within.min(), within.max()) if len(within) else (start, start)
        begin = min((time for time in opened if start <= time <= first), default=start)
        offsets.append(ran_before - begin)
        ran_before += last - begin
    for frame in frames:
        wall = frame["wall_time"].to_numpy(dtype=float)
        part = np.clip(np.searchsorted(starts, wall, side="right") - 1, 0, None)
        frame["seconds"] = wall + np.array(offsets)[part]


def _averaged(table: pd.DataFrame, span: float) -> pd.DataFrame:
    """Return the means of a rank's table over the spans of steps (0, span], (span, 2 span], …"""
    window = np.ceil(table["step"] / span) if span > 0 else table["step"]
    return table[["step", "seconds", "value"]].groupby(window, as_index=False).mean()


def _natural_order(path: Path) -> list[Any]:
    return [int(part) if part.isdigit() else part for part in re.split(r"(\d+)", path.name)]
