"""Makes ``input()`` and ``breakpoint()`` work in a local run. ``input.rs`` has the launcher's side.

Only the first rank reads. It adds each answer to a file in the launcher's memory, where the other ranks and restarted
processes find it. It locks that file while it waits, which suspends the watchdogs.
"""

import builtins
import json
import os
import sys
import time

from .imports import when_imported
from .plan import LaunchPlan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_PROMPT_END = "\x1b]133;B\x07"
_POLL_INTERVAL_S = 0.05
# The time after which a rank stops waiting for an answer, unless the first rank is at a prompt.
_PATIENCE_S = 60

_read_line = builtins.input
_input_file = ""
_answers_file = ""
_is_first = False
# Only a `muster.Run` restarts its first rank while the others continue with the earlier answer.
_reuses_answers = False
_is_installed = False
_is_at_prompt = False
_has_skipped_breakpoint = False
# The position of the program, and the number of times that it has shown each prompt there.
_position = ""
_counts: "dict[str, int]" = {}


def install(plan: LaunchPlan) -> None:
    """Does nothing unless the launcher shares its input, and the command has not redirected that of this process."""
    global _answers_file, _input_file, _is_first, _is_installed, _position, _reuses_answers
    _input_file = plan.input_file or ""
    _answers_file = plan.answers_file or ""
    _is_first = plan.is_first
    _reuses_answers = plan.kind != "script"
    _position = os.environ.get("TORCHELASTIC_RESTART_COUNT", "")
    if not _input_file or not (_is_input(_input_file) or _is_input(os.devnull)):
        return
    _is_installed = True
    vars(builtins)["input"] = _input
    when_imported("pdb", _patch_debugger)
    _watch_terminal_reads()


def follow_run(step: int, is_first: bool) -> None:
    """Records the step of a ``muster.Run``, and whether this process is its first rank now."""
    global _is_first, _position
    if is_first != _is_first:
        _is_first = is_first
        attach_input()
    position = "step " + str(step)
    if position != _position:
        _position = position
        _counts.clear()


def _is_input(path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(0), os.stat(path))
    except OSError:
        return False


def attach_input() -> None:
    """Gives the launcher's input to a first rank that was started without it."""
    if not _is_installed or not _is_first or _is_input(_input_file):
        return
    try:
        descriptor = os.open(_input_file, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
    except OSError:
        return
    os.set_blocking(descriptor, True)
    os.dup2(descriptor, 0)
    os.close(descriptor)
    _watch_terminal_reads()


def _watch_terminal_reads() -> None:
    if os.isatty(0):
        read = sys.stdin.readline
        vars(sys.stdin)["readline"] = lambda *size: read(*size) if _is_at_prompt else _ask("", lambda: read(*size))


def _at_prompt(function: "Callable[[], Any]") -> "Any":
    """Calls a function that waits for the user."""
    import fcntl

    global _is_at_prompt
    if _is_at_prompt:
        return function()
    with open(_answers_file, "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        _is_at_prompt = True
        try:
            return function()
        finally:
            _is_at_prompt = False
            file.write("\n")


def _ask(prompt: str, read: "Callable[[], str]") -> str:
    # Only complete lines reach the launcher.
    print(prompt + _PROMPT_END, flush=True)
    return str(_at_prompt(read))


def _input(prompt: object = "") -> str:
    """Replaces ``input``."""
    text = str(prompt)
    if sys.stdin is not sys.__stdin__:
        return _read_line(text)
    if _is_at_prompt:
        # The commands of a debugger are for this process alone.
        return _ask(text, _read_line)
    _counts[text] = _counts.get(text, 0) + 1
    key = json.dumps([sys.argv[0], _position, text, _counts[text]])
    answer = _find_answer(key) if _reuses_answers else None
    if answer is None and _is_first:
        try:
            answer = json.dumps(_ask(text, _read_line))
        except EOFError:
            answer = "null"
        with open(_answers_file, "a") as file:
            file.write(key + answer + "\n")
    line = json.loads(answer or _wait_for_answer(key))
    if line is None:
        raise EOFError("EOF when reading a line")
    return str(line)


def _find_answer(key: str) -> "str | None":
    with open(_answers_file) as file:
        return next((line[len(key) :] for line in file if line.startswith(key) and line.endswith("\n")), None)


def _wait_for_answer(key: str) -> str:
    deadline = time.monotonic() + _PATIENCE_S
    while time.monotonic() < deadline:
        answer = _find_answer(key)
        if answer:
            return answer
        if _is_first_rank_at_prompt():
            deadline = time.monotonic() + _PATIENCE_S
        time.sleep(_POLL_INTERVAL_S)
    raise EOFError("only the first rank reads standard input, and it has not called input() with this prompt")


def _is_first_rank_at_prompt() -> bool:
    import fcntl

    with open(_answers_file) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _patch_debugger(pdb: "Any") -> None:
    interact = pdb.Pdb.interaction

    def interaction(debugger: "Any", *args: object, **kwargs: object) -> None:
        global _has_skipped_breakpoint
        # A remote debugger has an input of its own.
        if _is_first or not debugger.use_rawinput:
            _at_prompt(lambda: interact(debugger, *args, **kwargs))
            return
        if not _has_skipped_breakpoint:
            _has_skipped_breakpoint = True
            print("note: only the first rank stops at breakpoints; to stop at all of them, pass --nproc 1", flush=True)
        debugger.set_continue()

    pdb.Pdb.interaction = interaction
