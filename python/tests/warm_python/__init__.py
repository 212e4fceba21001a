"""A ``python`` command that has already imported torch. That import is most of the cost of a short job.

The command (``client.py``) asks a server (``server.py``) to fork an interpreter with the command's arguments,
environment, directory and standard streams. It accepts a script or ``-c``, and no other option. Muster treats it as any
Python, so programs are still started, restarted and killed by Muster's own code.

Use ``sys.executable`` instead if a test signals a tree of processes, or depends on what happens before torch is
imported or after the ``atexit`` handlers. The interpreter is not a descendant of the command, has one thread and a
fixed hash seed, and runs no destructors at its exit.
"""

import atexit
import os
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

_HERE = Path(__file__).resolve().parent
# A rank sets these for its program, but they take effect only when an interpreter starts.
_START_VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "PYTHONFAULTHANDLER": "1",
    "PYTHONHASHSEED": "0",
    "PYTHONUNBUFFERED": "1",
}
# Frameworks look for a GPU on import. If that called CUDA, Muster would not fork programs from this interpreter.
_IMPORT_VARIABLES = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1", "CUDA_VISIBLE_DEVICES": ""}


@cache
def warm_python(*modules):
    """Return the path of the command, which has also imported ``modules``. Its server exits with this process."""
    folder = Path(tempfile.mkdtemp(prefix="warm-python-"))
    atexit.register(shutil.rmtree, folder)
    address = str(folder / "socket")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        # The server's code is not in a module, or `muster check` would report its variables as the script's.
        code = f"__import__('runpy').run_path({str(_HERE / 'server.py')!r})['main']({listener.fileno()}, {modules})"
        server = subprocess.Popen(
            [sys.executable, "-c", code],
            env=os.environ | _START_VARIABLES | _IMPORT_VARIABLES,
            pass_fds=[listener.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
    atexit.register(server.communicate)
    atexit.register(server.kill)
    # A module may print something when it is imported.
    assert b"ready\n" in server.stdout, "the server could not import its modules"

    client = shlex.join([sys.executable, "-I", "-S", str(_HERE / "client.py"), address])
    command = folder / "python"
    command.write_text(f'#!/bin/sh\nexec {client} "$@"\n')
    command.chmod(0o755)
    return str(command)
