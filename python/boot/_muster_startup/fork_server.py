"""A fork server that starts programs from an interpreter that has already imported the modules they need.

Its parent is the keeper, the Muster process that supervises a rank's program. Requests arrive on standard input, one
line of JSON each: first the modules to import, then one launch request per program. Only one program runs at a time.
Events go to standard output: the program's pid, then its exit status. The program's output goes to standard error,
which is its rank's log.
"""

import atexit
import contextlib
import faulthandler
import gc
import importlib
import json
import os
import select
import signal
import sys
from typing import Any

from . import main_module, preloading, prompts
from .plan import read_plan


def prepare(modules: list[str]) -> None:
    """Imports modules. Runs no computation, because a fork would not inherit the threads that it starts."""
    for name in modules:
        try:
            importlib.import_module(name)
        except Exception as error:
            is_missing = isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}.")
            if not is_missing:
                # A second import can fail with another error. The keeper now starts the program directly.
                os._exit(0)
    if "torch" in modules:
        with contextlib.suppress(Exception):
            import torch
            import torch.distributed

            # Creating the first optimizer triggers about as many imports as `import torch` does.
            torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.1)


def is_fork_unsafe() -> bool:
    """Returns whether an imported module has initialized CUDA, which a forked process then cannot use."""
    is_in_bad_fork = getattr(sys.modules.get("torch.cuda"), "_is_in_bad_fork", None)
    if is_in_bad_fork is None:
        return False
    probe = os.fork()
    if not probe:
        try:
            os._exit(is_in_bad_fork())
        finally:
            os._exit(0)
    return os.waitpid(probe, 0)[1] != 0


def serve(requests: Any, events: Any) -> dict[str, Any]:
    """Forks a program for each request. Returns the request, in the forked process only."""
    reader, writer = os.pipe()
    for pipe in (reader, writer):
        os.set_blocking(pipe, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    program = 0

    def emit(event: dict[str, Any]) -> None:
        events.write((json.dumps(event) + "\n").encode())

    while True:
        ready, _, _ = select.select([requests, reader], [], [])
        if reader in ready:
            os.read(reader, 4096)
            options = os.WEXITED | os.WNOHANG | os.WNOWAIT
            if program and os.waitid(os.P_PID, program, options):
                # Kill the group before reaping: afterwards, an unrelated process may reuse the pid.
                with contextlib.suppress(OSError):
                    os.killpg(program, signal.SIGKILL)
                code = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
                emit({"ended": {"Signal": -code} if code < 0 else {"Code": code}})
                program = 0
        if requests in ready:
            line = requests.readline()
            if not line:
                if program:
                    os.killpg(program, signal.SIGKILL)
                os._exit(0)
            program = os.fork()
            if not program:
                os.setpgid(0, 0)
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                # Close through the file object, or it would later close a descriptor that the program has reused.
                events.close()
                for end in (reader, writer):
                    os.close(end)
                return json.loads(line)
            # Parent and child both set the group, because either may run first.
            with contextlib.suppress(OSError):
                os.setpgid(program, program)
            emit({"started": program})


def serve_stack_dumps() -> None:
    """Dumps all stacks on SIGURG, to a file that the worker finds by its name."""
    with contextlib.suppress(ImportError, AttributeError, ValueError):
        import ctypes

        # Portable builds of Python lack `os.memfd_create`.
        mfd_cloexec = 1
        faulthandler.register(signal.SIGURG, ctypes.CDLL(None).memfd_create(b"muster-stacks", mfd_cloexec))


def main() -> None:
    """Serves the keeper. The arguments are this package's parent folder, and the script or module to run."""
    folder = sys.argv.pop(1)
    # The command has added the folder, in case a wrapper around the interpreter has replaced PYTHONPATH.
    sys.path.remove(folder)
    startup = sys.modules[__name__.partition(".")[0]]
    if not startup.has_started:
        startup.start(lambda: None)
    # The preloaded modules must be those that the program would import.
    main_module.set_search_path(sys.argv[1:])

    requests = os.fdopen(os.dup(0), "rb", 0)
    events = os.fdopen(os.dup(1), "wb", 0)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    os.dup2(2, 1)
    preload = json.loads(requests.readline())
    modules = preload["modules"]
    plan = read_plan()
    if plan and not preload["is_guess"]:
        # The user's own modules may read files and variables when they are imported.
        startup.start_recording(plan)
    prepare(modules)
    if is_fork_unsafe():
        # The keeper starts the program directly when this process exits.
        print(f"importing {', '.join(modules)} initializes CUDA, so the program starts without preloading", flush=True)
        os._exit(0)
    # The garbage collector writes to each object that it visits, which would copy the pages that a fork shares.
    gc.freeze()
    request = serve(requests, events)

    # The interpreter would not finalize frozen cycles, and libraries such as Triton would report them as leaks.
    atexit.register(gc.unfreeze)
    requests.close()
    serve_stack_dumps()
    # The keeper starts this interpreter with the stop signals blocked.
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    os.environ.update(request["variables"])
    os.chdir(request["folder"])
    if "numpy" in sys.modules:
        # Reseed, so that an unseeded program gets different random numbers on each start, as it would without a fork.
        sys.modules["numpy"].random.seed()
    plan = read_plan()
    assert plan is not None, "each request has a plan"
    startup.prepare_program(plan)
    # This interpreter was started before the rank knew its role.
    prompts.attach_input()
    if preload["is_guess"]:
        preloading.check_at_import_of_torch(request["command"], is_first=plan.is_first)
    main_module.run(request["command"], request["arguments"])
