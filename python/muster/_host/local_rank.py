"""Keeps Accelerate, and so Transformers, from starting distributed mode in a ``muster.Run`` program.

A program with a GPU gets ``LOCAL_RANK=0``, because scripts select their device with it. Accelerate takes that variable
as proof of a torchrun launch and calls ``init_process_group``, so it is hidden while Accelerate initializes. A
replica group is such a launch, and keeps the variable.
"""

import functools
import os
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

from muster._host import startup
from muster._internals import others
from muster._plan import launch_plan

_MODULE = "accelerate.state"


def hide_local_rank_from_accelerate() -> None:
    """Patch Accelerate now or when it is imported. Does nothing outside a Muster job."""
    if launch_plan().job is None:
        return
    if startup.is_loaded():
        startup.when_imported(_MODULE, _patch)
    elif "LOCAL_RANK" in os.environ and find_spec("accelerate"):
        # Only the startup package can delay the patch.
        _patch(import_module(_MODULE))


def _patch(module: ModuleType) -> None:
    patch = others.state_creation_patch(module)
    initialize = patch.current()

    @functools.wraps(initialize)
    def initialize_alone(*args: object, **kwargs: object) -> None:
        # A preloaded interpreter learns only later whether it runs a torchrun script, which needs the variable.
        local_rank = os.environ.pop("LOCAL_RANK", None) if launch_plan().kind == "run" else None
        try:
            initialize(*args, **kwargs)
        finally:
            if local_rank is not None:
                os.environ["LOCAL_RANK"] = local_rank

    patch.install(initialize_alone)
