"""Keeps Accelerate, and so Transformers, from starting distributed mode in a ``muster.Run`` program.

A program with a GPU gets ``LOCAL_RANK=0``, because scripts select their device with it. Accelerate takes that variable
as proof of a torchrun launch and calls ``init_process_group``, so it is hidden while Accelerate initializes. A
replica group is such a launch, and keeps the variable.
"""

import functools
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

from muster._host.launcher import is_in_group, is_on_rank
from muster._internals import others

_MODULE = "accelerate.state"


def hide_local_rank_from_accelerate() -> None:
    """Patch Accelerate now or when it is imported. Does nothing outside a Muster job."""
    if "MUSTER_RANK_JOB" not in os.environ:
        return
    if _MODULE in sys.modules:
        _patch(sys.modules[_MODULE])
    else:
        sys.meta_path.insert(0, _PatchingFinder())


class _PatchingFinder:
    """Patches Accelerate after its import. Importing it here would slow the start of programs that do not use it."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name == _MODULE else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == _MODULE:
                _patch(module)

        spec.loader.exec_module = execute_and_patch  # type: ignore[method-assign]
        return spec


def _patch(module: ModuleType) -> None:
    patch = others.state_creation_patch(module)
    initialize = patch.current()

    @functools.wraps(initialize)
    def initialize_alone(*args: object, **kwargs: object) -> None:
        # A preloaded interpreter learns only later whether it runs a torchrun script, which needs the variable.
        local_rank = os.environ.pop("LOCAL_RANK", None) if is_on_rank() and not is_in_group() else None
        try:
            initialize(*args, **kwargs)
        finally:
            if local_rank is not None:
                os.environ["LOCAL_RANK"] = local_rank

    patch.install(initialize_alone)
