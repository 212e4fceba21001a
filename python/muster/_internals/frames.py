"""Questions about a function's callers, for the cases in which neither an argument nor a hook tells them apart."""

import sys
import traceback
from types import FrameType

from muster import _origin


def is_importing(module: str) -> bool:
    """Return whether an import of ``module`` is waiting for its parent package."""
    # The import system has no public way to tell. If this private name changes, the answer is always False.
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code.co_name == "_find_and_load")
    return any(frame.f_locals.get("name") == module for frame in frames)


def calling_function() -> str:
    """Return the name of the function that has called the current one."""
    return sys._getframe(2).f_code.co_name


def calling_module(depth: int = 1) -> str:
    """Return the name of the module that is ``depth`` calls above the current function."""
    return sys._getframe(depth + 1).f_globals.get("__name__", "")


def calling_modules() -> list[str]:
    """Return the module of the current function, and then those of all its callers."""
    return [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe(1))]


def calling_frame() -> FrameType:
    """Return the frame that has called the current function, for warnings about its variables."""
    return sys._getframe(2)


def frame_outside_module() -> FrameType:
    """Return the first caller outside the current function's module. ``torch.compile`` may give it several frames."""
    frame = sys._getframe(1)
    names = frame.f_globals
    while frame.f_globals is names and frame.f_back is not None:
        frame = frame.f_back
    return frame


def calling_user_frame() -> FrameType | None:
    """Return the innermost frame of the user's own code."""
    stack = traceback.walk_stack(sys._getframe())
    return next((frame for frame, _ in stack if _origin.of_frame(frame) == _origin.USER), None)
