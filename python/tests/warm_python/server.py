"""Imports torch, and forks two processes for each client: an interpreter, and a supervisor that waits for it."""

import atexit
import ctypes
import gc
import importlib
import io
import marshal
import os
import select
import signal
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path

import numpy
import torch

PR_SET_CHILD_SUBREAPER = 36


def main(descriptor, modules):
    # Linux divides CPU time equally among sessions, so in a new session the programs would starve their ranks.
    os.setpgid(0, 0)
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    # In PyTorch 2, creating the first optimizer imports about as much as torch itself.
    torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.1)
    # Otherwise, garbage collection in a child would touch, and so copy, every object of the imported modules.
    gc.freeze()
    gc.enable()
    print("ready", flush=True)
    with fork_for_each_client(descriptor) as connection:
        _, streams, _, _ = socket.recv_fds(connection, 1, 3)
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
            os.close(stream)
        with connection.makefile("rb") as reader:
            arguments, variables, folder = marshal.load(reader)
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        if interpreter := os.fork():
            supervise(interpreter, connection)
    os.chdir(folder)
    initialize(variables)
    try:
        run(arguments)
    except SystemExit as error:
        if not isinstance(error.code, int | None):
            raise
        exit_quickly(error.code or 0)
    except Exception as error:
        sys.last_value = error
        sys.excepthook(*sys.exc_info())
        exit_quickly(1)
    exit_quickly(0)


def exit_quickly(code):
    """Exit as Python does, but without destroying the imported modules, which takes longer than a short job."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in [sys.stdout, sys.stderr, *gc.get_objects()]:
        if type(stream) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with suppress(OSError, ValueError):
                stream.flush()
    os._exit(code)


def fork_for_each_client(descriptor):
    """Return a client's connection, in a forked process only. The server exits when its standard input is closed."""
    signal.signal(signal.SIGCHLD, reap_children)
    with socket.socket(fileno=descriptor) as listener:
        while True:
            ready, _, _ = select.select([listener, sys.stdin], [], [])
            if sys.stdin in ready:
                os._exit(0)
            connection, _ = listener.accept()
            if not os.fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()


def reap_children(*_):
    """Wait for the children that have exited. Ignoring SIGCHLD would hide their CPU time from ``time``."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def supervise(interpreter, connection):
    """Report the interpreter's exit code. Once the client has exited, kill all descendants, and exit."""

    def report_exit():
        # The client may have been killed first.
        with suppress(OSError):
            result = os.waitid(os.P_PID, interpreter, os.WEXITED | os.WNOWAIT)
            code = result.si_status if result.si_code == os.CLD_EXITED else -result.si_status
            connection.sendall(marshal.dumps(code))

    threading.Thread(target=report_exit).start()
    select.select([connection], [], [])
    # This process adopts the children of those that it kills.
    while children := Path(f"/proc/self/task/{os.getpid()}/children").read_text().split():
        for child in map(int, children):
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
    os._exit(0)


def initialize(variables):
    """Give this process the environment, the module path and the random seeds of a new interpreter."""
    inherited = python_path()
    os.environ.clear()
    os.environ.update(variables)
    sys.path[1:] = python_path() + [entry for entry in sys.path[1:] if entry not in inherited]
    torch.default_generator.seed()
    numpy.random.seed()


def python_path():
    return [os.path.abspath(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]


def run(arguments):
    """Run ``-c CODE`` or a script as the main module."""
    names = vars(sys.modules["__main__"])
    sys.orig_argv = [sys.executable, *arguments]
    if arguments[0] == "-c":
        source = arguments.pop(1)
        file = "<string>"
    else:
        file = names["__file__"] = os.path.abspath(arguments[0])
        source = Path(file).read_bytes()
        sys.path[0] = os.path.dirname(os.path.realpath(file))
    sys.argv = arguments
    # A rank supplies this module, which loads the submitted version of the job's code.
    sys.modules.pop("sitecustomize", None)
    with suppress(ModuleNotFoundError):
        importlib.import_module("sitecustomize")
    exec(compile(source, file, "exec"), names)
