"""Records the exit status of the training process for the keeper, which is not its parent if there is a wrapper.

A record has the process id as a 64-bit integer, and then two 16-bit integers: one that is nonzero once the process has
exited by itself, and its status.

Python tells ``atexit`` handlers no status. glibc's ``on_exit`` does, but only after the interpreter has shut down, so
the handler must be a C function that stores its first argument at its second. ``srand48_r`` does that: it writes
0x330E, followed by the low 16 bits of its argument.
"""

import os

_FOLDER = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
_RECORD_BYTES = 64
_STATUS_OFFSET = 8
_MAP_FIXED = 0x10

# The process ids of the program's outermost Python and of its training process. Their children inherit them.
_OUTERMOST_VARIABLE = "MUSTER_PROGRAM_PYTHON_PID"
_TRAINING_VARIABLE = "MUSTER_PROGRAM_TRAINING_PID"

# The file of each process that has a record. A forked child inherits the entry of its parent.
_paths: "dict[int, str]" = {}


def note_outermost_python() -> None:
    """Tells this process's descendants that another Python has started them."""
    os.environ.setdefault(_OUTERMOST_VARIABLE, str(os.getpid()))


def is_outermost_python() -> bool:
    """Returns whether no other Python process of the program has started this one."""
    return os.environ.get(_OUTERMOST_VARIABLE) == str(os.getpid())


def has_training_ancestor() -> bool:
    """Returns whether the training process has started this one."""
    return _TRAINING_VARIABLE in os.environ


def is_launcher() -> bool:
    """Returns whether another process has started as the training one."""
    link = os.path.join(_FOLDER, "starting")
    return os.path.islink(link) and os.readlink(link) != _paths.get(os.getpid())


def record_as(role: str) -> None:
    """Makes this process the ``"training"`` one, or a ``"starting"`` one, which counts until a process trains."""
    pid = os.getpid()
    if role == "training" and os.environ.setdefault(_TRAINING_VARIABLE, str(pid)) != str(pid):
        # The training process may end its own children as it likes.
        return
    try:
        if pid not in _paths:
            _paths[pid] = _create_record(pid)
        link = _paths[pid] + ".link"
        os.symlink(_paths[pid], link)
        os.replace(link, os.path.join(_FOLDER, role))
    except (AttributeError, ImportError, OSError):
        # Without glibc or the folder, the exit code of the command counts.
        pass


def _create_record(pid: int) -> str:
    import ctypes
    import mmap

    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_ssize_t
    libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    access = mmap.PROT_READ | mmap.PROT_WRITE
    path = os.path.join(_FOLDER, str(pid))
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
