"""The import hook of ``--adapt``. It imports nothing before the program does, because tools set variables first."""

import os
import sys

from . import exits, launchers, origin
from .imports import when_imported
from .plan import LaunchPlan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

_OLDEST_ADAPTED_PYTHON = (3, 10)

_HINT = (
    "note: with `muster run --adapt`, this trainer loses no step in a failure and gives the same results on any number"
    " of ranks, without changes to the code (see docs/guides/adapt.md)"
)
# Set once the hint is printed.
_HINT_VARIABLE = "MUSTER_PROGRAM_HINTED"


def install(plan: LaunchPlan) -> None:
    """Adapts the trainers that the program imports. Without ``--adapt``, suggests it when one is constructed."""
    if plan.adapted_replicas:
        _take_over_from_launcher()
        launchers.install(plan)
        _show_processes(plan)
        _refuse_unknown_trainer(plan)
        for package, framework in origin.FRAMEWORKS.items():
            if "adapt" in framework:
                when_imported(package, _adapt)
    elif plan.is_first and (plan.relaunch_file or plan.kind != "script"):
        for framework in origin.FRAMEWORKS.values():
            if "trainer_module" in framework:
                when_imported(framework["trainer_module"], _add_hint)


def _take_over_from_launcher() -> None:
    """Makes this process count as the program. A tool's launcher often imports the framework too."""
    is_helper = any("from multiprocess" in word for word in getattr(sys, "orig_argv", ()))
    if not is_helper and not exits.has_training_ancestor():
        for name in ("MUSTER_PROGRAM_CHILD", "MUSTER_PROGRAM_SEEDED"):
            os.environ.pop(name, None)


def _show_processes(plan: LaunchPlan) -> None:
    # The program may start a tool with an older Python of its own, which cannot run the adapters either.
    if sys.version_info >= _OLDEST_ADAPTED_PYTHON:
        from . import process_view

        process_view.install(plan)


def _refuse_unknown_trainer(plan: LaunchPlan) -> None:
    if plan.kind == "groups" and sys.version_info >= _OLDEST_ADAPTED_PYTHON:
        from . import unknown_trainer

        unknown_trainer.install(plan)


def _adapt(library: "ModuleType") -> None:
    if origin.of_module(library.__name__) != origin.FRAMEWORK:
        return
    try:
        package = __import__("muster._adapt", fromlist=["install"])
    except ModuleNotFoundError as error:
        if error.name not in ("muster", "muster._adapt"):
            raise
        # A tool could catch an ImportError, and train without the adapter.
        advice = "install the version of the muster command"
        raise SystemExit(f"error: --adapt needs Muster's Python package in {sys.executable}; {advice}") from None
    package.install(library.__name__)


def _add_hint(module: "Any") -> None:
    is_first = os.environ.get("RANK", "0") == "0"
    if not is_first or "muster" in sys.modules or os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0":
        return
    from functools import wraps

    construct = module.Trainer.__init__

    @wraps(construct)
    def construct_with_hint(self: object, *args: object, **kwargs: object) -> None:
        construct(self, *args, **kwargs)
        if not (
            "muster" in sys.modules or _HINT_VARIABLE in os.environ or getattr(self, "is_deepspeed_enabled", False)
        ):
            os.environ[_HINT_VARIABLE] = "1"
            print(_HINT, file=sys.stderr, flush=True)

    module.Trainer.__init__ = construct_with_hint
