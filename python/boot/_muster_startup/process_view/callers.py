"""Finds the code that asks about the processes."""

import os
import sys
from functools import lru_cache

from .. import origin
from ..origin import module_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType

# These modules ask for whoever has called them.
_FORWARDING_MODULES = (
    "_muster_startup.",
    "collections.abc.",
    "os.",
    "torch.utils.data.distributed.",
    "transformers.distributed.utils.",
)

# PyTorch runs these for the program: its compiled code, its collectives with gradients, and its `SyncBatchNorm`.
_AGENTS = (
    "torch._dynamo.variables.torch",
    "torch.distributed.nn.functional",
    "torch.nn.modules._functions",
    "torch.nn.modules.batchnorm",
)


def find_caller() -> "FrameType":
    """Returns the frame on whose behalf the current function runs."""
    frame = sys._getframe(1)
    while frame.f_back is not None and _is_forwarding(module_of(frame)):
        frame = frame.f_back
    return frame


def is_program(frame: "FrameType") -> bool:
    """Returns whether a frame belongs to the script, or to a library other than the frameworks."""
    return is_program_module(module_of(frame))


def is_program_module(module: str) -> bool:
    """Returns whether a module's code gets the view. Muster computes what the frameworks would exchange."""
    return module in _AGENTS or origin.of_module(module) not in (origin.FRAMEWORK, origin.MUSTER)


def describe(frame: "FrameType") -> str:
    """Returns the program's or the model's line that has led to a frame, such as ``train.py:12``."""
    current: FrameType | None = frame
    while current is not None:
        module = module_of(current)
        is_own = is_program_module(module) and module not in _AGENTS and not _is_forwarding(module)
        if is_own or origin.is_model_module(module):
            return f"{_short_path(current)}:{current.f_lineno}"
        current = current.f_back
    return f"{_short_path(frame)}:{frame.f_lineno}"


@lru_cache(maxsize=1024)
def _is_forwarding(module: str) -> bool:
    return f"{module}.".startswith(_FORWARDING_MODULES)


def _short_path(frame: "FrameType") -> str:
    path = frame.f_code.co_filename
    _, separator, in_library = path.rpartition("-packages/")
    if separator:
        return in_library
    return path.removeprefix(os.path.join(os.getcwd(), ""))
