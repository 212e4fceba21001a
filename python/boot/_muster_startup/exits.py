"""Records the exit status of the training process for the keeper, which is not its parent if there is a wrapper.

A record has the process id as a 64-bit integer, and then two 16-bit integers: one that is nonzero once the process has
exited by itself, and its status.

Python tells ``atexit`` handlers no status. glibc's ``on_exit`` does, but only after the interpreter has shut down, so
the handler must be a C function that stores its first argument at its second. ``srand48_r`` does that: it writes
0x330E, followed by the low 16 bits of its argument.

If an exception ends the process, a second file has its text, and that of the exceptions that led to it.
"""

import atexit
import os
import sys

from .plan import LaunchPlan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

_RECORD_BYTES = 64
_STATUS_OFFSET = 8
_MAP_FIXED = 0x10

# The process ids of the program's outermost Python and of its training process. Their children inherit them.
_OUTERMOST_VARIABLE = "MUSTER_PROGRAM_PYTHON_PID"
_TRAINING_VARIABLE = "MUSTER_PROGRAM_TRAINING_PID"

# The file of each process that has a record. A forked child inherits the entry of its parent.
_paths: "dict[int, str]" = {}
# The folder of this launch's records. It is empty in a preloaded interpreter, which is not a program.
_folder = ""
# The functions to call when this process becomes the training one.
_callbacks: "list[Callable[[], None]]" = []


def install(plan: LaunchPlan) -> None:
    """Enables the records, and tells this process's descendants that another Python has started them."""
    global _folder
    _folder = plan.exits_folder or ""
    os.environ.setdefault(_OUTERMOST_VARIABLE, str(os.getpid()))


def is_outermost_python() -> bool:
    """Returns whether no other Python process of the program has started this one."""
    return os.environ.get(_OUTERMOST_VARIABLE, str(os.getpid())) == str(os.getpid())


def has_training_ancestor() -> bool:
    """Returns whether the training process has started this one."""
    return _TRAINING_VARIABLE in os.environ


def has_training_started() -> bool:
    """Returns whether any process of this launch has become the training one."""
    return has_training_ancestor() or os.path.islink(os.path.join(_folder, "training"))


def may_follow_training(plan: LaunchPlan) -> bool:
    """Returns False if no process of this launch has trained, as after a restart. This works before `install`."""
    return plan.exits_folder is None or os.path.islink(os.path.join(plan.exits_folder, "training"))


def uncaught_exceptions() -> "list[BaseException]":
    """In an exit handler, returns the exception that ends this process, followed by those that led to it."""
    chain: list[BaseException] = []
    error = getattr(sys, "last_value", None)
    while error is not None and not any(error is known for known in chain):
        chain.append(error)
        error = error.__context__ if error.__cause__ is None else error.__cause__
    return chain


def is_launcher() -> bool:
    """Returns whether another process has started as the training one."""
    link = os.path.join(_folder, "starting")
    return os.path.islink(link) and os.readlink(link) != _paths.get(os.getpid())


def before_training(callback: "Callable[[], None]") -> None:
    """Calls ``callback`` once, when this process creates its run."""
    _callbacks.append(callback)


def record_as(role: str) -> None:
    """Makes this process the ``"training"`` one, or a ``"starting"`` one, which counts until a process trains."""
    while role == "training" and _callbacks:
        _callbacks.pop()()
    if not _folder:
        return
    pid = os.getpid()
    if role == "training" and os.environ.setdefault(_TRAINING_VARIABLE, str(pid)) != str(pid):
        # The training process may end its own children as it likes.
        return
    try:
        if pid not in _paths:
            _paths[pid] = _create_record(pid)
            atexit.register(_record_exception)
        link = _paths[pid] + ".link"
        os.symlink(_paths[pid], link)
        os.replace(link, os.path.join(_folder, role))
    except (AttributeError, ImportError, OSError):
        # Without glibc or the folder, the exit code of the command counts.
        pass


def _record_exception() -> None:
    path = _paths.get(os.getpid())
    chain = uncaught_exceptions()
    if path is None or not chain:
        return
    try:
        text = "".join(f"{type(error).__name__}: {error}\n" for error in chain)
        with open(path + ".exception", "w", encoding="utf-8", errors="replace") as file:
            file.write(text)
    except Exception:
        # The rank then looks for the exception in the log.
        pass


def _create_record(pid: int) -> str:
    import ctypes
    import mmap

    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_ssize_t
    libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    access = mmap.PROT_READ | mmap.PROT_WRITE
    path = os.path.join(_folder, str(pid))
    with open(path, "w+b", buffering=0) as file:
        file.write(bytes(ctypes.c_int64(pid)).ljust(_RECORD_BYTES, b"\0"))
        # An `mmap` object would be closed when the interpreter shuts down.
        address = libc.mmap(None, _RECORD_BYTES, access, mmap.MAP_SHARED, file.fileno(), 0)
    if address == -1:
        raise OSError("cannot map the record")
    destination = ctypes.c_void_p(address + _STATUS_OFFSET)
    libc.on_exit(libc.srand48_r, destination)

    # Forked children inherit the handler, and must not write to the same file.
    private = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
    os.register_at_fork(after_in_child=lambda: libc.mmap(address, _RECORD_BYTES, access, private, -1, 0))

    exit_without_handlers = os._exit

    def record_and_exit(status: int) -> None:
        libc.srand48_r(status, destination)
        exit_without_handlers(status)

    vars(os)["_exit"] = record_and_exit
    return path
