"""Stops a program when it takes one rank's share of some work, although no process would do the other shares.

``divisions`` finds the lines that compute such a share. Only a program that has one is traced, and it is refused only
when it runs that line with the job's number of processes. Running the code again as another rank is not an option: it
could upload or overwrite the model.
"""

import ast
import os
import sys
import tokenize
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from types import FrameType
from typing import Any

from muster._adapter.divisions import Divisions, find_divisions
from muster._origin import is_installed
from muster._scan.exclusions import instance_dict
from muster._warnings import Refusal, require_allowed, warn


class DividedWork:
    """The lines of the user's own modules that divide work by rank.

    Args:
        has_read_world_size: Returns whether the program has learned that it has several processes.
        is_program_module: Returns False for a framework's module, which may be installed in editable mode.
        reason: Why the other shares are not done, and what to do instead.
    """

    def __init__(
        self, has_read_world_size: Callable[[], bool], is_program_module: Callable[[str], bool], reason: str
    ) -> None:
        self._has_read_world_size = has_read_world_size
        self._is_program_module = is_program_module
        self._reason = reason
        # The last dividing line that has begun to run. It may read the number of processes itself.
        self._line: str | None = None
        self._is_accepted = False

    def check_line(self, frame: FrameType) -> None:
        """Refuse the program if a frame is at a dividing line."""
        sizes = self._lines_of(frame).get(frame.f_lineno)
        # The program may pass its own number, as in `predict(rank=0, size=1)`.
        if sizes is not None and not any(_is_one(frame, name) for name in sizes):
            self._line = describe_line(frame)
        if self._line and not self._is_accepted and self._has_read_world_size():
            message = f"{self._line} divides work by rank, but {self._reason}"
            try:
                warn(require_allowed("divided-work", message), kind="accepted")
            except Refusal as refusal:
                # The program could catch an ordinary exception, and end as if its results were complete.
                raise SystemExit(f"error: {refusal}") from None
            self._is_accepted = True

    def watch(self) -> None:
        """Check every line that this thread runs from now on, unless a debugger is tracing it."""
        # The program may have imported more modules since a line was last checked.
        vars(self).pop("_lines", None)
        if self._lines and sys.gettrace() is None:
            for frame, _ in traceback.walk_stack(sys._getframe()):
                if self._lines_of(frame):
                    frame.f_trace = self._trace
            sys.settrace(self._trace)

    @cached_property
    def _lines(self) -> dict[str, Divisions]:
        return find_divisions(_parse_program(self._is_program_module))

    def _lines_of(self, frame: FrameType) -> Divisions:
        return self._lines.get(frame.f_globals.get("__file__", ""), {})

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if self._is_accepted:
            sys.settrace(None)
            return None
        if not self._lines_of(frame):
            return None
        if event != "call":
            self.check_line(frame)
        return self._trace


def describe_line(frame: FrameType) -> str:
    """Return the place of a frame, such as ``train.py:12``."""
    path = str(frame.f_globals.get("__file__") or frame.f_code.co_filename)
    return f"{path.removeprefix(os.path.join(os.getcwd(), ''))}:{frame.f_lineno}"


def _is_one(frame: FrameType, name: str) -> bool:
    """Return whether a variable or an attribute such as ``args.size`` is 1, without running the program's code."""
    variable, *attributes = name.split(".")
    value = frame.f_locals.get(variable, frame.f_globals.get(variable))
    for attribute in attributes:
        value = instance_dict(value).get(attribute)
    return type(value) is int and value == 1


def _parse_program(is_program_module: Callable[[str], bool]) -> dict[str, ast.Module]:
    """Return the syntax trees of the user's modules, or none if they do not mention a number of processes."""
    texts = {}
    for name, module in list(sys.modules.items()):
        path = instance_dict(module).get("__file__")
        if isinstance(path, str) and path.endswith(".py") and is_program_module(name) and not is_installed(name):
            with suppress(OSError, SyntaxError, ValueError), tokenize.open(path) as file:
                texts[path] = file.read()
    trees = {}
    if any("world_size" in text.lower() or "num_processes" in text for text in texts.values()):
        for path, text in texts.items():
            with suppress(SyntaxError, ValueError):
                trees[path] = ast.parse(text)
    return trees
