"""Prepares each Python process of a program, whether or not it has the ``muster`` package.

- ``plan`` reads the launch plan, which decides everything that the other modules do.
- ``imports`` delays a change to a module until the program imports it.
- ``origin`` tells whose code a module is. ``environment`` observes ``os.environ``.
- ``files`` intercepts file operations, and protects a job's files from the code that a later process repeats.
- ``inputs`` records what the program reads and writes, apart from the operations that are ``unobserved``.
- ``saved_files`` gives the program the version of an edited file that is in that record, or in its ``snapshot``.
- ``patches`` replaces the functions of libraries.
- ``sandbox`` keeps a trial run from changing files and from publishing.
- ``fork_server`` starts programs from a preloaded interpreter, and ``preloading`` checks that this made no difference.
- ``main_module`` runs a script or a module as ``python`` does.
- ``exits`` records how the training process ends.
- ``relaunch`` asks for a new start if the program needs torchrun's variables.
- ``warnings`` prints warnings. ``polling`` spaces the polls of a wait.
- ``output`` keeps ``print`` from failing on a full disk.
- ``prompts`` makes ``input()`` and ``breakpoint()`` work in a local run.
- ``gpus`` keeps a program that sets ``CUDA_VISIBLE_DEVICES`` on its assigned GPUs.
- ``adapt`` connects the frameworks to the ``muster`` package for ``--adapt``, or suggests that option.
- ``unknown_trainer`` refuses a program in replica groups that ``--adapt`` has no adapter for.
- ``process_view`` shows an adapted program a process for each shard.
- ``second_rank`` runs the start of the program again as rank 1, to find data that is divided by rank.
- ``launchers`` makes a torchrun inside an adapted program start one process.
- ``own_processes`` lets a script have its own process group or launcher.
- ``observer`` measures a stock or an adapted trainer, so that ``muster check`` can compare them.
- ``watchdog`` samples a torchrun script, so that its rank can find a hang.

Every Python that the program starts loads this package, so it avoids slow imports and recent syntax. Released versions
of the ``muster`` package use its name, ``exits.record_as``, ``prompts.follow_run`` and ``when_imported``.
"""

import os
import sys

from . import adapt, exits, gpus, output, own_processes, prompts, relaunch, second_rank
from .imports import when_imported
from .plan import LaunchPlan, read_plan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType

    from .saved_files import SavedFiles

__all__ = ["exits", "prepare_program", "prompts", "start", "start_late", "start_recording", "when_imported"]

# The program may start a tool that has an older Python of its own.
_OLDEST_OBSERVED_PYTHON = (3, 9)

# Set for the children of a process with PyTorch, which must not all draw the same random numbers. A launcher has none.
_CHILD_VARIABLE = "MUSTER_PROGRAM_SEEDED"

has_started = False

_saved_files: "SavedFiles | None" = None


def start(import_site_module: "Callable[[], None]") -> None:
    """Prepares a new interpreter. ``import_site_module`` imports the installation's own sitecustomize module."""
    global has_started
    has_started = True
    plan = read_plan()
    if plan is None:
        import_site_module()
        return
    saved_files = _redirect_imports(plan)
    if saved_files and not plan.is_preloading:
        start_recording(plan)
        saved_files.restart_if_script_is_edited()
    _enter_sandbox(plan)
    try:
        import_site_module()
    finally:
        # A preloaded interpreter gets a new plan for each program that it forks.
        if not plan.is_preloading:
            prepare_program(plan)


def start_late() -> None:
    """Prepares a process whose script is already running, and so may have set its seeds."""
    plan = read_plan()
    if plan is None:
        return
    _enter_sandbox(plan)
    saved_files = _redirect_imports(plan)
    _observe_program(plan)
    if saved_files and saved_files.recorder:
        saved_files.recorder.note_late_start()
    _install_hooks(plan)


def prepare_program(plan: LaunchPlan) -> None:
    """Prepares a process that is about to run its script."""
    _observe_program(plan)
    if plan.check and sys.version_info >= _OLDEST_OBSERVED_PYTHON:
        from . import observer

        observer.install(plan)
    _install_hooks(plan)
    if plan.kind != "script":
        _seed_generators()


def start_recording(plan: LaunchPlan) -> None:
    """Starts the input record, unless that has been done."""
    if _saved_files and plan.inputs and sys.version_info >= _OLDEST_OBSERVED_PYTHON:
        from . import inputs

        _saved_files.recorder = inputs.start(plan)


def _redirect_imports(plan: LaunchPlan) -> "SavedFiles | None":
    global _saved_files
    if plan.snapshot or plan.inputs:
        from .saved_files import SavedFiles

        _saved_files = SavedFiles(plan)
        _saved_files.redirect_imports()
    return _saved_files


def _observe_program(plan: LaunchPlan) -> None:
    start_recording(plan)
    if _saved_files is None:
        return
    if _saved_files.recorder:
        _saved_files.recorder.begin_program(plan)
    if sys.version_info >= _OLDEST_OBSERVED_PYTHON:
        _saved_files.redirect_open(plan)


def _enter_sandbox(plan: LaunchPlan) -> None:
    if plan.sandbox_folder and sys.version_info >= _OLDEST_OBSERVED_PYTHON:
        from . import sandbox

        sandbox.install(plan.sandbox_folder)


def _install_hooks(plan: LaunchPlan) -> None:
    when_imported("muster", _refuse_old_package)
    exits.install(plan)
    relaunch.install(plan)
    output.install()
    prompts.install(plan)
    gpus.install(plan)
    adapt.install(plan)
    own_processes.install(plan)
    if plan.kind == "run":
        second_rank.install(plan)
    sample_file = plan.hang_sample_file
    if sample_file:
        when_imported("torch.distributed.distributed_c10d", lambda c10d: _install_watchdog(c10d, sample_file))


def _refuse_old_package(package: "ModuleType") -> None:
    """Stops a package that cannot read the plan, and so would train alone. A user's own module may have its name."""
    if "Run" in getattr(package, "__all__", ()) and "muster._plan" not in sys.modules:
        advice = "install the version of the muster command"
        raise SystemExit(f"error: Muster's Python package in {sys.executable} is older than 0.6.0; {advice}")


def _install_watchdog(c10d: "ModuleType", sample_file: str) -> None:
    try:
        from . import watchdog

        watchdog.install(c10d, sample_file)
    except Exception:
        # The script must run regardless. If the job has a hang timeout, its rank warns about the missing samples.
        pass


def _seed_generators() -> None:
    """Makes the ranks of a ``muster.Run`` prepare the same data, even if the script sets no seed."""
    if _CHILD_VARIABLE in os.environ:
        return
    when_imported("torch", lambda _: os.environ.setdefault(_CHILD_VARIABLE, "1"))
    for name in ("random", "numpy.random"):
        when_imported(name, lambda module: module.seed(0))
