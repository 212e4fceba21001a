"""Finds a program that gives each rank its own data. Muster would train on only one rank's part.

A rank can reach the data in many ways, such as through a slice or a file name. So if the program has asked for its
rank, its start runs again as rank 1, and the data of both is compared.
"""

import os
import pickle
from collections.abc import Callable, Sequence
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
from muster._warnings import Refusal, require_allowed, warn

_NUM_VALIDATION_SAMPLES = 4

_RANK_NAMES = "process_index, global_rank, get_rank, RANK or LOCAL_RANK"


@dataclass(frozen=True)
class _Data:
    """The data of one process. Only the samples that are equal in two reads have a fingerprint."""

    seed: int
    training: dict[str, Fingerprint]
    validation: dict[str, Fingerprint]


def check_adapted_data(source: Source, seed: int, validation_sets: Sequence[Any]) -> None:
    """With ``--adapt``, call :func:`check_division_by_rank` at a job's first start."""
    view = startup.process_view()
    if view is None or view.num_replicas == 1:
        return
    plan = launch_plan()
    if not view.shows_processes and plan.is_first and not startup.has_job_trained():
        print_line(
            f"note: this job's code now sees {view.num_replicas} processes, which the release that started the job did"
            " not show; if its results depend on torch.distributed or WORLD_SIZE, start over with --fresh"
        )
    # The release that started a job without the view did not compare its data.
    was_checked = plan.has_checkpoint and view.shows_processes
    check_division_by_rank(source, seed, validation_sets, view.line_that_reads_rank, "--adapt", was_checked)


def check_division_by_rank(
    source: Source,
    seed: int,
    validation_sets: Sequence[Any],
    line_that_reads_rank: Callable[[], str | None],
    adapter: str,
    was_checked: bool,
) -> None:
    """Refuse a program whose data depends on its rank. In the trial of rank 1, this function ends the process."""
    trial = startup.second_rank()
    if trial is None:
        return
    if trial.output_file:
        Path(trial.output_file).write_bytes(pickle.dumps(_describe(source, seed, validation_sets)))
        # The program's `finally` blocks and exit handlers must not run, because it has not trained.
        os._exit(0)
    if was_checked or not launch_plan().is_first or not trial.can_run or startup.has_job_trained():
        return
    line = line_that_reads_rank() or _line_in_data_that_reads_rank(source, line_that_reads_rank)
    if line is None:
        return
    print_line(f"note: {line} reads the rank, so the program starts once more as rank 1 to compare its data")
    try:
        if second := _run_trial(trial, line):
            _compare(_describe(source, seed, validation_sets), second, line, adapter)
    except Refusal as refusal:
        # A library could catch an ordinary exception, and continue without training.
        raise SystemExit(f"error: {refusal}") from None


def have_equal_samples(first: object, second: object) -> bool:
    """Return whether two map-style datasets have the same length, and agree in some of their samples."""
    values = _read_validation([first])
    return bool(values) and not differing(values, _read_validation([second]))


def _line_in_data_that_reads_rank(source: Source, line_that_reads_rank: Callable[[], str | None]) -> str | None:
    """Read a batch, because a dataset or a collator may ask for the rank only then, and in a loader process."""

    def read() -> str | None:
        _read_first_batch(source)
        return line_that_reads_rank()

    return source.call_in_reader(read)


def _run_trial(trial: startup.SecondRank, line: str) -> _Data | None:
    """Return the data of rank 1, or None if the user lets the job train without it."""
    try:
        data: _Data = pickle.loads(trial.run())
    except OSError as error:
        message = (
            f"{line} reads the rank, and a trial run as rank 1 failed ({error}); if the program divides its data by"
            f" {_RANK_NAMES}, only a part of it is trained on"
        )
        view = startup.process_view()
        if view and launch_plan().has_gpu and view.reads_only_device_rank():
            # The trial has no second GPU, which such a program is likely to have asked for.
            warn(message, kind="unknowable")
        else:
            warn(require_allowed("failed-trial", message), kind="accepted")
        return None
    return data


def _compare(first: _Data, second: _Data, line: str, adapter: str) -> None:
    if first.seed != second.seed:
        name = "a seed that depends on the rank"
        reason = "Muster gives each shard its own random numbers, so pass the same seed to every torch.manual_seed"
    elif differing(first.training, second.training):
        name = f"training data that is divided by rank ({_RANK_NAMES})"
        reason = "only one rank's part would be trained on, so give every rank all of the data"
    elif differing(first.validation, second.validation):
        name = f"validation data that is divided by rank ({_RANK_NAMES})"
        reason = "only one rank's part would be evaluated, so give every rank all of the data"
    else:
        return
    message = (
        f"{adapter} does not support {name} at {line}: {reason}; to keep it, run the original script with `muster run"
        " --torchrun`"
    )
    warn(require_allowed("divided-data", message), kind="accepted")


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
