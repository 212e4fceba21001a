"""Finds an adapted program that gives each rank its own data. Muster would train on only one rank's part.

A rank can reach the data in many ways, such as through a slice or a file name. So if the program has asked for its
rank, its start runs again as rank 1, and the data of both is compared.
"""

import os
import pickle
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset

from muster._data.preview import SampleReader, spread
from muster._data.sources import LoaderSource, Source
from muster._host import startup
from muster._host.console import print_line
from muster._plan import launch_plan
from muster._state.experiment import differing, sample_fingerprints
from muster._state.fingerprints import Fingerprint, fingerprint

_NUM_VALIDATION_SAMPLES = 4

_RANK_NAMES = "process_index, global_rank, get_rank or RANK"


@dataclass(frozen=True)
class _Data:
    """The data of one process. Only the samples that are equal in two reads have a fingerprint."""

    seed: int
    training: dict[str, Fingerprint]
    validation: dict[str, Fingerprint]


def check_division_by_rank(source: Source, seed: int, validation_sets: Sequence[Any]) -> None:
    """Refuse a program whose data depends on its rank. In the trial of rank 1, this function ends the process."""
    view = startup.process_view()
    if view is None:
        return
    if path := view.second_rank.output_file:
        Path(path).write_bytes(pickle.dumps(_describe(source, seed, validation_sets)))
        # The program's `finally` blocks and exit handlers must not run, because it has not trained.
        os._exit(0)
    if view.num_replicas == 1 or not _is_first_start(view):
        return
    line = view.line_that_reads_rank() or _line_in_data_that_reads_rank(view, source)
    if line is None:
        return
    print_line(f"note: {line} reads the rank, so the program starts once more as rank 1 to compare its data")
    try:
        second: _Data = pickle.loads(view.second_rank.run())
    except OSError as error:
        view.warn(
            "divided data",
            f"{line} reads the rank, and a trial run as rank 1 failed ({error}); if the program divides its data by"
            f" {_RANK_NAMES}, only a part of it is trained on",
        )
        return
    _compare(view, line, _describe(source, seed, validation_sets), second)


def have_equal_samples(first: object, second: object) -> bool:
    """Return whether two map-style datasets have the same length, and agree in some of their samples."""
    values = _read_validation([first])
    return bool(values) and not differing(values, _read_validation([second]))


def _is_first_start(view: startup.ProcessView) -> bool:
    """Return whether this process has to compare."""
    plan = launch_plan()
    if not plan.is_first or not view.second_rank.can_run or startup.has_job_trained():
        return False
    # The first submission of a job from an earlier release has not compared.
    return not (plan.has_checkpoint and view.shows_processes)


def _line_in_data_that_reads_rank(view: startup.ProcessView, source: Source) -> str | None:
    """Read a batch, because a dataset or a collator may ask for the rank only then, and in a loader process."""

    def read() -> str | None:
        _read_first_batch(source)
        return view.line_that_reads_rank()

    return source.call_in_reader(read)


def _compare(view: startup.ProcessView, line: str, first: _Data, second: _Data) -> None:
    if first.seed != second.seed:
        name = "a seed that depends on the rank"
        reason = "Muster gives each shard its own random numbers, so leave the rank out of the seed"
    elif differing(first.training, second.training):
        name = f"training data that is divided by rank ({_RANK_NAMES})"
        reason = "only one rank's part would be trained on, so give the trainer all of the data"
    elif differing(first.validation, second.validation):
        name = f"validation data that is divided by rank ({_RANK_NAMES})"
        reason = "only one rank's part would be evaluated, so give the trainer all of the data"
    else:
        return
    if view.shows_processes:
        view.refuse(name, line, reason)
    view.warn("divided data", f"--adapt does not support {name} at {line}: {reason}, and start over with --fresh")


def _describe(source: Source, seed: int, validation_sets: Sequence[Any]) -> _Data:
    training = _repeatable(_read_training(source), _read_training(source))
    validation = _repeatable(_read_validation(validation_sets), _read_validation(validation_sets))
    return _Data(int(seed), training, validation)


def _repeatable(values: dict[str, Fingerprint], again: dict[str, Fingerprint]) -> dict[str, Fingerprint]:
    changing = differing(values, again)
    return {name: value for name, value in values.items() if name not in changing}


def _read_training(source: Source) -> dict[str, Fingerprint]:
    _, indices = source.indexed_data()
    values = sample_fingerprints(source, on_error=lambda _: None)
    values["order"] = fingerprint([source.num_samples, list(indices)])
    values["first batch"] = source.call_in_reader(lambda: _read_first_batch(source))
    return values


def _read_first_batch(source: Source) -> Fingerprint:
    # Only the step that needs a sample may fail on it.
    with suppress(Exception):
        if not isinstance(source, LoaderSource):
            return fingerprint(source.first_samples())
        loader = source.batches.loader
        epoch = source.batches.epoch(0)
        # This reader returns copies, and undoes the changes that a dataset makes to its rows.
        samples = SampleReader(loader.dataset).read(epoch.indices[: epoch.starts[1]])
        return fingerprint(samples if loader.batch_sampler is None else loader.collate_fn(samples))
    return fingerprint(None)


def _read_validation(datasets: Sequence[Any]) -> dict[str, Fingerprint]:
    values = {}
    for number, dataset in enumerate(datasets):
        if isinstance(dataset, IterableDataset):
            continue
        # The dataset may need other indices than integers. Only an evaluation may fail on that.
        with suppress(Exception):
            indices = spread(range(len(dataset)), _NUM_VALIDATION_SAMPLES)
            values[str(number)] = fingerprint([len(dataset), SampleReader(dataset).read(indices)])
    return values
