"""Kills a process in the middle of a step, where the check has planned it."""

import os
import signal
import threading
from pathlib import Path
from typing import Literal

from muster._plan import launch_plan


def fail_if_planned(target: Literal["program", "rank"], step: int) -> None:
    """Kill this program or its rank, if this process is the first to find the file that asks for it."""
    try:
        Path(f"kill-{target}-{step}").unlink()
    except FileNotFoundError:
        return
    socket = launch_plan().socket
    assert socket is not None, "kills are planned only for runs with ranks"
    # The name of the rank's socket has its process id.
    rank_pid = int(socket.split("-")[2])
    os.kill(rank_pid if target == "rank" else os.getpid(), signal.SIGKILL)
    threading.Event().wait()
