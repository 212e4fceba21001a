"""Calls the package ``_muster_startup``, which a rank loads into every Python process of its program.

Its source is in ``python/boot``. Under plain ``python``, these functions do nothing.
"""

import os
import runpy
import sys
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Literal, NoReturn, Protocol, TypeVar

from muster._plan import launch_plan
from muster._warnings import Kind

_PACKAGE = "_muster_startup"

_Data = TypeVar("_Data")


class InputRecorder(Protocol):
    """The part of the package that records what the program reads, and needs to know the phase for that."""

    is_refused: bool
    edited_inputs: list[str]
    on_outdated_read: Callable[[str, str], None]

    @property
    def rerun(self) -> Literal["after_loop", "missing_outputs", "requested", "extension"] | None:
        """The reason why the program of a finished job runs. It is None once a step has been trained."""

    @property
    def has_job_trained(self) -> bool:
        """Whether any process of this submission has completed a step."""

    def enter_loop(self) -> None: ...

    def follow_role(self, *, is_first: bool) -> None: ...

    def replace_folder(self, own: str, shared: str) -> None: ...

    def record_loop(self, frames: list[FrameType]) -> None: ...

    def begin_repeated_code(self, phase: int) -> None: ...

    def end_repeated_code(self) -> None: ...

    def describe_results(self) -> str: ...

    def complete_step(self) -> None: ...

    def leave_loop(self, step: int) -> None: ...

    def protect_results(self) -> str | None:
        """If no process has trained a step, protect the job's earlier results, and return a clause that says how."""


class SecondRank(Protocol):
    """The part of the package that runs the start of the program again as rank 1."""

    # Set in that trial.
    output_file: str | None
    can_run: bool

    def run(self) -> bytes: ...


class ProcessView(Protocol):
    """The part of the package that shows an adapted program its processes. An answer of None means the real one."""

    shows_processes: bool
    num_replicas: int
    is_first: bool
    shard: int | None
    has_read_world_size: bool
    has_denied_first: bool
    second_rank: SecondRank
    # The adapters' `ModelSums`, which the view asks about the collectives of a framework's models.
    model_sums: object

    def __hash__(self) -> int: ...

    def is_program(self, frame: FrameType) -> bool: ...

    def is_program_module(self, module: str) -> bool: ...

    def enter(self, phase: Literal["training", "after"]) -> None: ...

    def initialize(self) -> None: ...

    def rank(self, frame: FrameType) -> int | None: ...

    def device_rank(self, frame: FrameType) -> int | None: ...

    def world_size(self, frame: FrameType) -> int | None: ...

    def line_that_reads_rank(self) -> str | None: ...

    def reads_only_device_rank(self) -> bool: ...

    def create_data(self, create: Callable[[], _Data], is_equal: Callable[[_Data, _Data], bool]) -> _Data: ...

    def line_of(self, frame: FrameType) -> str: ...

    def refuse(self, name: str, line: str, reason: str) -> NoReturn: ...

    def warn(self, topic: str, message: str, *, kind: Kind) -> None: ...


def load() -> None:
    """Load the package if the command has replaced or ignored PYTHONPATH."""
    if is_loaded():
        return
    plan = launch_plan()
    if plan.boot_file and os.path.isfile(plan.boot_file):
        runpy.run_path(plan.boot_file, run_name=__name__)


def is_loaded() -> bool:
    """Return whether this process has the package."""
    return _PACKAGE in sys.modules


def record_exit(role: str) -> None:
    """Have the rank use the exit status of this process, and not that of a shell or launcher around it."""
    if package := sys.modules.get(_PACKAGE):
        package.exits.record_as(role)


def follow_run(step: int, *, is_first: bool) -> None:
    """Give standard input, and the number 0, to whichever process is the first rank."""
    if package := sys.modules.get(_PACKAGE):
        package.prompts.follow_run(step, is_first)
    if view := process_view():
        view.is_first = is_first
    if recorder := input_recorder():
        recorder.follow_role(is_first=is_first)


def refusal(message: str | None) -> SystemExit:
    """Return an exit that refuses to continue a job. If no step was trained, its changes to files are undone.

    ``message`` is None if the rank reports the reason.
    """
    if recorder := input_recorder():
        recorder.is_refused = True
    # `muster run` shows this message only once, although every rank prints it.
    return SystemExit(f"error: {message}" if message else 1)


def when_imported(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Call ``callback`` with a module, now or at the end of its import."""
    if package := sys.modules.get(_PACKAGE):
        package.when_imported(name, callback)


def input_recorder() -> InputRecorder | None:
    """Return the recorder of a program on a rank. A trial has none."""
    module = sys.modules.get(f"{_PACKAGE}.inputs")
    return module.recorder if module and launch_plan().is_on_rank else None


def has_job_trained() -> bool:
    """Return whether this submission is known to have completed a step, so that a starting process is a late one."""
    recorder = input_recorder()
    return recorder is not None and recorder.has_job_trained


def second_rank() -> SecondRank | None:
    """Return the trial of rank 1. Only a program on a rank has one."""
    module = sys.modules.get(f"{_PACKAGE}.second_rank")
    return module.trial if module else None


def process_view() -> ProcessView | None:
    """Return the view of an adapted program. A lone replica group has none."""
    module = sys.modules.get(f"{_PACKAGE}.process_view")
    return module.view if module else None
