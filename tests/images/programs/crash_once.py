"""Kills the first process that finds the file ``crash``."""

import contextlib
import os
import signal


def crash_once():
    with contextlib.suppress(FileNotFoundError):
        os.remove("crash")
        os.kill(os.getpid(), signal.SIGKILL)
