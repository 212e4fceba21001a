"""Signal handling in a training program that was started by a Muster rank process.

Batch systems and service managers send their stop signal to every process of a job. The program must survive it, so
that its rank can finish the step and save a checkpoint. The program's own children keep the default actions, because
``multiprocessing`` and ``DataLoader`` end their workers with SIGTERM.
"""

import atexit
import contextlib
import ctypes
import faulthandler
import os
import signal
import threading
from collections.abc import Iterable
from types import FrameType

from muster._plan import launch_plan

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)

# Set for the program's children, which inherit its launch plan and may import this package too.
_CHILD_VARIABLE = "MUSTER_PROGRAM_CHILD"

_MFD_CLOEXEC = 1

# The signal mask of each thread that is forking.
_masks: dict[int, Iterable[int]] = {}


def is_program_of_rank() -> bool:
    """Return whether a rank has started this process, and not its program. Call this before installing the handlers."""
    return launch_plan().is_on_rank and _CHILD_VARIABLE not in os.environ


def install_handlers() -> None:
    """When run by a rank, survive stop signals that the program does not handle, and enable stack dumps."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_program_of_rank() or not is_main_thread:
        return
    os.environ[_CHILD_VARIABLE] = "1"
    for number in STOP_SIGNALS:
        if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
            install_noop_handler(number)
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore_defaults)
    atexit.register(_ignore_during_exit)
    # The worker requests stack dumps with this signal, and finds the file by its name. Portable builds of Python lack
    # `os.memfd_create`.
    with contextlib.suppress(AttributeError, ValueError):
        faulthandler.register(signal.SIGURG, ctypes.CDLL(None).memfd_create(b"muster-stacks", _MFD_CLOEXEC))


def install_noop_handler(number: int) -> None:
    """Make this process ignore a signal. Unlike ``SIG_IGN``, this is not inherited by the programs it executes."""
    signal.signal(number, _do_nothing)
    # Native code may not retry an interrupted system call.
    signal.siginterrupt(number, False)


def _do_nothing(number: int, frame: FrameType | None) -> None:
    pass


def _block() -> None:
    """Block stop signals during a fork, so that an immediate ``terminate()`` of the child is not lost."""
    _masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _masks.pop(threading.get_ident(), ()))


def _restore_defaults() -> None:
    for number in STOP_SIGNALS:
        if signal.getsignal(number) is _do_nothing:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _unblock()


def _ignore_during_exit() -> None:
    """Ignore stop signals at exit: Python removes its handlers first, and unloading PyTorch then takes a while."""
    for number in STOP_SIGNALS:
        if signal.getsignal(number) is _do_nothing:
            signal.signal(number, signal.SIG_IGN)
