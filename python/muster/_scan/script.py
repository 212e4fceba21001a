"""Finds the variables of the user's script. No public API has them, so this reads the frames of the call stack."""

import ctypes
import sys
import traceback
from argparse import Namespace
from collections.abc import Collection, Iterable
from dataclasses import is_dataclass
from types import FrameType, SimpleNamespace
from typing import Any

from torch.utils.data import Dataset

from muster._origin import is_installed

# The packages whose frames can be between the script's loop and Muster.
LOOP_WRAPPERS = ("muster", "accelerate", "tqdm", "rich")


def script_frames(wrappers: Collection[str] | None = None) -> list[FrameType]:
    """Return the active frames of the user's own modules, innermost first.

    With ``wrappers``, the innermost caller outside those packages counts even if it is part of an installed package.
    """
    frames: list[FrameType] = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        is_caller = wrappers is not None and not frames and module.partition(".")[0] not in wrappers
        if is_caller or is_script(module):
            frames.append(frame)
        if module == "__main__" and frame.f_code.co_name == "<module>":
            # Any outer frames belong to a tool that runs the script.
            break
    return frames


def variables_of(frames: Iterable[FrameType]) -> dict[str, Any]:
    """Return the global and local variables of some frames. Those of earlier frames take precedence."""
    variables: dict[str, Any] = {}
    for frame in frames:
        variables = {**frame.f_globals, **frame.f_locals, **variables}
    return {name: value for name, value in variables.items() if not name.startswith("__")}


def set_variable(frame: FrameType, name: str, value: object) -> None:
    """Assign a local variable of a frame."""
    frame.f_locals[name] = value
    if sys.version_info < (3, 13):
        # Before PEP 667, a function's `f_locals` is a copy.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def is_script_object(value: object) -> bool:
    """Return whether an object's attributes count as the script's variables. The run itself scans its dataset."""
    cls = type(value)
    is_own = cls in (Namespace, SimpleNamespace) or is_dataclass(cls) or not is_installed(cls.__module__)
    return is_own and not issubclass(cls, Dataset)


def is_script(module: str) -> bool:
    """Return whether a module is the user's own. Generated code has no module in ``sys.modules``."""
    return module in sys.modules and not is_installed(module)
