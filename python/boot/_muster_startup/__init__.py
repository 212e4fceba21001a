"""Prepares each Python process of a program, whether or not it has the ``muster`` package.

- ``plan`` reads the launch plan, which decides everything that the other modules do.
- ``imports`` delays a change to a module until the program imports it.
- ``snapshot`` loads the submitted version of the program's code.
- ``sandbox`` keeps a trial run from changing files and from publishing.
- ``fork_server`` starts programs from a preloaded interpreter, and ``preloading`` checks that this made no difference.
- ``main_module`` runs a script or a module as ``python`` does.
- ``exits`` records how the training process ends.
- ``relaunch`` asks for a new start if the program needs torchrun's variables.
- ``output`` keeps ``print`` from failing on a full disk.
- ``prompts`` makes ``input()`` and ``breakpoint()`` work in a local run.
- ``gpus`` keeps a program that sets ``CUDA_VISIBLE_DEVICES`` on its assigned GPUs.
- ``adapt`` connects the frameworks to the ``muster`` package for ``--adapt``, or suggests that option.
- ``launchers`` makes a torchrun inside an adapted program start one process.
- ``watchdog`` samples a torchrun script, so that its rank can find a hang.

Every Python that the program starts loads this package, so it avoids slow imports and recent syntax. Released versions
of the ``muster`` package use its name, ``exits.record_as``, ``prompts.follow_run`` and ``when_imported``.
"""

import os
import sys

from . import adapt, exits, gpus, output, prompts, relaunch
from .imports import when_imported
from .plan import LaunchPlan, read_plan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType

__all__ = ["exits", "prepare_program", "prompts", "start", "start_late", "when_imported"]

# The program may start a tool that has an older Python of its own.
_OLDEST_SANDBOXED_PYTHON = (3, 9)

# Set for the children of a process with PyTorch, which must not all draw the same random numbers. A launcher has none.
_CHILD_VARIABLE = "MUSTER_PROGRAM_SEEDED"

has_started = False


def start(import_site_module: "Callable[[], None]") -> None:
    """Prepares a new interpreter. ``import_site_module`` imports the installation's own sitecustomize module."""
    global has_started
    has_started = True
    plan = read_plan()
    if plan is None:
        import_site_module()
        return
    if plan.snapshot:
        from .snapshot import Snapshot

        snapshot = Snapshot(plan.snapshot)
        snapshot.restart_if_script_is_edited()
        snapshot.redirect_imports()
    _enter_sandbox(plan)
    try:
        import_site_module()
    finally:
        if plan.snapshot:
            snapshot.redirect_configs()
        # A preloaded interpreter gets a new plan for each program that it forks.
        if not plan.is_preloading:
            prepare_program(plan)


def start_late() -> None:
    """Prepares a process whose script is already running, and so may have set its seeds."""
    plan = read_plan()
    if plan is not None:
        _enter_sandbox(plan)
        _install_hooks(plan)


def prepare_program(plan: LaunchPlan) -> None:
    """Prepares a process that is about to run its script."""
    _install_hooks(plan)
    if plan.kind != "script":
        _seed_generators()


def _enter_sandbox(plan: LaunchPlan) -> None:
    if plan.sandbox_folder and sys.version_info >= _OLDEST_SANDBOXED_PYTHON:
        from . import sandbox

        sandbox.install(plan.sandbox_folder)


def _install_hooks(plan: LaunchPlan) -> None:
    exits.install(plan)
    relaunch.install(plan)
    output.install()
    prompts.install(plan)
    gpus.install(plan)
    adapt.install(plan)
    sample_file = plan.hang_sample_file
    if sample_file:
        when_imported("torch.distributed.distributed_c10d", lambda c10d: _install_watchdog(c10d, sample_file))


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
