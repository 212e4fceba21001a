"""Runs a script or a module in an interpreter that was started with ``-c``, as if ``python`` had started it."""

import io
import os
import runpy
import sys
from importlib.machinery import SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import TracebackType

# The argument of `-c` that runs the script in the next argument.
RUN_SCRIPT_CODE = "__import__('_muster_startup.main_module').main_module.run_arguments()"


def set_search_path(arguments: "list[str]") -> None:
    """Replaces the first entry of ``sys.path``, which ``-c`` has added, with that of a script or a module."""
    # With -P or PYTHONSAFEPATH, there is no such entry.
    if getattr(sys.flags, "safe_path", False):
        return
    if arguments[0] == "-m":
        sys.path[0] = os.getcwd()
    else:
        sys.path[0] = os.path.dirname(os.path.realpath(arguments[0]))


def run_arguments() -> None:
    """Runs the script that follows ``-c RUN_SCRIPT_CODE`` in this interpreter's command."""
    arguments = sys.argv[1:]
    command = [word for word in getattr(sys, "orig_argv", ()) if word != RUN_SCRIPT_CODE]
    if command:
        # This is the option `-c`.
        del command[-len(arguments) - 1]
    set_search_path(arguments)
    run(command, arguments)


def run(command: "list[str]", arguments: "list[str]") -> None:
    """Runs ``arguments``, which are the end of ``command``: a script, or ``-m`` and a module, with its arguments."""
    if hasattr(sys, "orig_argv"):
        sys.orig_argv = command
    try:
        if arguments[0] == "-m":
            sys.argv = ["-m", *arguments[2:]]
            # The interpreter calls this function too. Unlike `run_module`, it keeps the module until the exit.
            runpy._run_module_as_main(arguments[1])  # type: ignore[attr-defined]
        else:
            sys.argv = list(arguments)
            _run_script(arguments[0], interpreter=command[0] if command else sys.executable)
    except SystemExit:
        raise
    except BaseException as error:
        _print_uncaught(error)
        if isinstance(error, KeyboardInterrupt):
            # Python then exits by SIGINT, which tells the rank that the program was killed and did not fail.
            sys.excepthook = lambda *_: None
            raise
        sys.exit(1)


def _run_script(script: str, interpreter: str) -> None:
    # Python makes the path absolute, but resolves neither links nor `..`.
    path = os.path.join(os.getcwd(), script)
    try:
        # Unlike `open`, this returns the submitted version of a script that has been edited.
        with io.open_code(path) as file:
            source = file.read()
    except OSError as error:
        print(f"{interpreter}: can't open file {path!r}: [Errno {error.errno}] {error.strerror}", file=sys.stderr)
        sys.exit(2)
    names = vars(sys.modules["__main__"])
    names.update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
    exec(compile(source, path, "exec", dont_inherit=True), names)


def _print_uncaught(error: BaseException) -> None:
    trace = _without_own_frames(error.__traceback__)
    sys.last_type = type(error)
    sys.last_value = error.with_traceback(trace)
    sys.last_traceback = trace
    sys.excepthook(type(error), error, trace)


def _without_own_frames(trace: "TracebackType | None") -> "TracebackType | None":
    while trace and trace.tb_frame.f_globals.get("__name__") in (__name__, "runpy"):
        trace = trace.tb_next
    return trace
