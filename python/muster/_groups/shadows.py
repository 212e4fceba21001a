"""Writes a member's copies for its rank, if possible beside training, and measures how long training waits for them."""

import atexit
import threading
import time
from collections import deque
from collections.abc import Sequence
from statistics import median

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._groups.connection import Connection
from muster._groups.host_copy import ConcurrentCopy, MappedFiles, copy_now, total_bytes
from muster._warnings import warn

_NUM_MEASURED_STEPS = 10
_MAX_PAUSE_FRACTION = 0.1
# With smaller copies, a pause consists mostly of waiting for the other members and for the ranks' messages.
_MIN_SHADOW_BYTES = 256 << 20


class CopyWriter:
    """Writes one file at a time."""

    def __init__(self, device: torch.device, connection: Connection) -> None:
        self._files = MappedFiles(device)
        self._connection = connection
        self._thread: threading.Thread | None = None
        # After an exception, the copy becomes the checkpoint.
        atexit.register(self.wait)

    def write(self, path: str, tensors: Sequence[Tensor]) -> int:
        """Write a file, and return its length."""
        self.wait()
        target = self._files.open(path, total_bytes(tensors))
        copy_now(tensors, target)
        return len(target)

    def write_in_background(self, path: str, tensors: Sequence[Tensor]) -> None:
        """Start writing a file. The rank is notified when it is complete."""
        self.wait()
        target = self._files.open(path, total_bytes(tensors))
        copy = ConcurrentCopy(tensors, target)
        self._thread = threading.Thread(target=self._run, args=(copy, len(target)), name="muster-shadow")
        self._thread.start()

    def wait(self) -> None:
        """Wait until the tensors may be changed."""
        if self._thread is not None:
            self._thread.join()

    def release_closed(self) -> None:
        """Free the files that the rank no longer needs."""
        self._files.release_closed()

    def _run(self, copy: ConcurrentCopy, length: int) -> None:
        try:
            is_intact = copy.run()
            if not is_intact:
                warn(
                    "parameters or optimizer state changed before the end of the inner loop, so the replica"
                    " group restarts, and from now on pauses to copy its state; change them after the inner loop",
                    kind="speed",
                )
            self._connection.report_saved(length if is_intact else None)
        except Exception as error:
            self._connection.interrupt(error)


class PauseMeter:
    """Warns if shadow copies take more than a tenth of a typical step."""

    def __init__(self, warnings: Warnings, shadow_bytes: int) -> None:
        self._is_large = shadow_bytes >= _MIN_SHADOW_BYTES
        self._warnings = warnings
        self._step_start = time.monotonic()
        self._pause_start: float | None = None
        self._pause_s = 0.0
        self._has_shadows = False
        # The pause and the duration of the latest steps.
        self._steps: deque[tuple[float, float]] = deque(maxlen=_NUM_MEASURED_STEPS)

    def pause(self) -> None:
        """Observe that the program has computed its shards, or has begun a copy."""
        if self._pause_start is None:
            self._pause_start = time.monotonic()

    def on_command(self, name: str) -> None:
        """Observe a command that the program is about to carry out."""
        now = time.monotonic()
        if name == "save_state":
            self.pause()
        elif name == "save_mean":
            self._has_shadows = True
        elif name != "reduce" and self._pause_start is not None:
            self._pause_s += now - self._pause_start
            self._pause_start = None
        if name == "update":
            self._end_step(now)

    def _end_step(self, now: float) -> None:
        if self._has_shadows and self._is_large:
            self._steps.append((self._pause_s, now - self._step_start))
        self._step_start = now
        self._pause_s = 0.0
        self._has_shadows = False
        if len(self._steps) < _NUM_MEASURED_STEPS:
            return
        pause_s = median(pause for pause, _ in self._steps)
        step_s = median(duration for _, duration in self._steps)
        if pause_s > _MAX_PAUSE_FRACTION * step_s:
            self._warnings.warn(
                "slow shadows",
                f"training waits {pause_s:.2f} s to copy the state in each step of {step_s:.2f} s; use a larger batch,"
                " name a faster network in NCCL_SOCKET_IFNAME or MUSTER_INTERFACE, add a second replica group, which"
                " makes this unnecessary, or pass --no-shadows, after which a failure falls back to the last"
                " checkpoint",
                kind="speed",
            )
