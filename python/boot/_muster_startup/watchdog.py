"""A thread in a torchrun script that writes one sample per second for the hang watchdog (see observer.rs).

The thread starts with the script's process group, which has threads of its own. While collectives are being issued, it
reads only their counters. It prints nothing, wraps no collective, and receives none of the script's signals.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import ctypes
import faulthandler
import fcntl
import functools
import gc
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from . import exits

INTERVAL_S = 1.0
# Reading the Flight Recorder's entries holds the GIL for a noticeable time, so it is done once per long wait.
SAMPLES_BEFORE_ENTRIES = 5
# The CPU time per interval up to which a thread counts as idle.
IDLE_CPU_S = 0.001
MFD_CLOEXEC = 1

# A thread whose innermost frame is in one of these files is waiting for other ranks.
COLLECTIVE_FILES = ("/torch/distributed/distributed_c10d.py", "/torch/distributed/rendezvous.py")
# One in these directories may be computing instead.
DDP_FOLDERS = ("/torch/autograd/", "/torch/nn/parallel/")

# The function and the arguments that dump each Flight Recorder. In PyTorch 2.16, "nccl" groups record as "nccl2".
RECORDERS: tuple[tuple[str, dict[str, str]], ...] = (
    ("_dump_fr_trace_json", {}),
    ("_dump_fr_trace_json", {"backend": "nccl2"}),
    ("_dump_fr_trace_json", {"backend": "nccl-lazy"}),
    ("_dump_nccl_trace_json", {}),
)


def install(c10d: Any, path: str) -> None:
    """Enables stack dumps, and makes ``init_process_group`` start the thread."""
    probe = Probe(c10d, path)

    def starting(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            with contextlib.suppress(Exception):
                probe.start()
                record_exit(*args[:1])
            return function(*args, **kwargs)

        return wrapper

    # Both return at once, so they add no frame to the script's tracebacks. Only the second is called if the script
    # passes its own store.
    for name in ("rendezvous", "_update_default_pg"):
        setattr(c10d, name, starting(getattr(c10d, name)))


def record_exit(url: object) -> None:
    """Makes the keeper use this process's exit status instead of its shell's, if it joins the job's process group.

    An inference server has a group of its own, and a Python parent handles its children's exits itself.
    """
    if url == "env://" and exits.is_outermost_python():
        exits.record_as("training")


def main_frames() -> list[FrameType]:
    """Returns the main thread's frames, innermost first."""
    # Python 3.11 can deadlock if it collects garbage inside `_current_frames`.
    pauses_gc = sys.version_info[:2] == (3, 11) and gc.isenabled()
    if pauses_gc:
        gc.disable()
    try:
        frame = sys._current_frames().get(threading.main_thread().ident or 0)
    finally:
        if pauses_gc:
            gc.enable()
    frames = []
    while frame:
        frames.append(frame)
        frame = frame.f_back
    return frames


def mark_as_seen(frame: FrameType) -> None:
    """Marks one of PyTorch's frames, in a flag that only debuggers read. A reference would keep its tensors alive."""
    frame.f_trace_lines = False


def was_seen(frame: FrameType) -> bool:
    """Returns whether an earlier sample has found the script in this same call."""
    return not frame.f_trace_lines


def flight_records(*, with_entries: bool) -> list[dict[str, Any]]:
    """Returns the dumps of the Flight Recorders that this PyTorch has."""
    records = []
    for name, arguments in RECORDERS:
        with contextlib.suppress(Exception):
            dump = getattr(sys.modules["torch"]._C._distributed_c10d, name)
            records.append(json.loads(dump(includeCollectives=with_entries, onlyActive=True, **arguments)))
    return records


def pending_collective(*, is_in_collective: bool) -> dict[str, Any] | None:
    """Returns the oldest collective that has not completed."""
    entries = (entry for record in flight_records(with_entries=True) for entry in record.get("entries", ()))
    entry = next((entry for entry in entries if not entry["retired"]), None)
    if entry is None:
        return None
    operation = entry["profiling_name"].split(":", 1)[-1]
    if entry["input_sizes"]:
        operation += f"({entry['input_dtypes'][0].lower()}{entry['input_sizes'][0]})"
    may_be_async = entry["is_p2p"] and not is_in_collective
    return {"operation": operation, "group": entry["process_group"][0], "may_be_async": may_be_async}


class Probe:
    def __init__(self, c10d: Any, path: str) -> None:
        self.c10d = c10d
        self.path = path
        self.pid = 0
        self.stacks_fd = -1
        if signal.getsignal(signal.SIGURG) == signal.SIG_DFL:
            # Portable builds of Python lack `os.memfd_create`.
            with contextlib.suppress(AttributeError, ValueError):
                self.stacks_fd = ctypes.CDLL(None).memfd_create(b"muster-stacks", MFD_CLOEXEC)
                faulthandler.register(signal.SIGURG, self.stacks_fd)
        # The values of the last sample that had them.
        self.last_counts: dict[str, int] | None = None
        self.last_statuses: list[dict[str, Any]] | None = None
        self.last_position: tuple[list[tuple[str, int, str]], int] | None = None
        self.progress = 0
        self.num_still = 0
        self.cpu_s = 0.0
        self.pending: dict[str, Any] | None = None

    def start(self) -> None:
        if self.pid:
            return
        self.pid = os.getpid()
        # If this PyTorch lacks what the probe reads, the script must count as unobserved.
        self.sample()
        self.file = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600)
        # This fails in a helper process that creates its own process group while the script runs.
        fcntl.lockf(self.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self.stopping = threading.Event()
        self.stopped = threading.Event()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - {signal.SIGURG})
        try:
            # Unlike a `threading.Thread`, this is invisible to a script that joins all threads.
            _thread.start_new_thread(self.run, ())
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        atexit.register(self.stop)

    def stop(self) -> None:
        """Ends the thread, which would abort the process if Python killed it inside a C++ function."""
        if os.getpid() == self.pid:
            self.stopping.set()
            self.stopped.wait(INTERVAL_S)

    def run(self) -> None:
        number = 0
        while not self.stopping.is_set():
            number += 1
            sample = {"number": number, "pid": self.pid}
            try:
                sample.update(self.sample())
            except Exception:
                # The script may be changing its process groups. What cannot be observed is never a hang.
                self.progress += 1
            with contextlib.suppress(OSError):
                os.pwrite(self.file, json.dumps({**sample, "progress": self.progress}).encode() + b"\n", 0)
            self.stopping.wait(INTERVAL_S)
        with contextlib.suppress(OSError):
            os.ftruncate(self.file, 0)
        self.stopped.set()

    def counts(self) -> dict[str, int]:
        """Returns the number of operations issued in each process group, by name."""
        counts = {}
        for group, name in list(self.c10d._pg_names.items()):
            counts[name] = 0
            # Only some backends count.
            with contextlib.suppress(Exception):
                counts[name] = group._get_sequence_number_for_group()
        return counts

    def sample(self) -> dict[str, Any]:
        world_size = max(map(len, list(self.c10d._pg_group_ranks.values())), default=None)
        sample: dict[str, Any] = {"counts": self.counts(), "world_size": world_size}
        if signal.getsignal(signal.SIGURG) == signal.SIG_DFL:
            sample["dump"] = {"thread": threading.get_native_id(), "fd": self.stacks_fd}
        has_new_collective = sample["counts"] != self.last_counts
        self.last_counts = sample["counts"]
        if has_new_collective:
            self.progress += 1
        else:
            sample.update(self.inspect())
        return sample

    def inspect(self) -> dict[str, Any]:
        """Describes a script that has issued no collective since the last sample."""
        records = flight_records(with_entries=False)
        statuses = [status for record in records for status in record.get("pg_status", {}).values()]
        frames = main_frames()
        stack = [(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name) for frame in frames]
        file = stack[0][0] if stack else ""
        is_in_collective = file.endswith(COLLECTIVE_FILES)
        is_in_ddp = not statuses and any(folder in file for folder in DDP_FOLDERS)
        is_in_new_call = False
        if is_in_collective or is_in_ddp:
            is_in_new_call = not was_seen(frames[0])
            mark_as_seen(frames[0])
        del frames

        # Some versions of PyTorch do not count `send` and `recv`.
        if statuses != self.last_statuses or (is_in_collective and is_in_new_call):
            self.progress += 1
        self.last_statuses = statuses

        position = (stack, self.progress)
        if position == self.last_position and not is_in_new_call:
            self.num_still += 1
        else:
            self.num_still = 0
            self.pending = None
        self.last_position = position

        is_incomplete = any(item["last_enqueued_collective"] != item["last_completed_collective"] for item in statuses)
        if is_incomplete and self.num_still == SAMPLES_BEFORE_ENTRIES:
            self.pending = pending_collective(is_in_collective=is_in_collective)

        wait = self.pending
        if is_in_collective and not wait:
            calls = [function for file, _, function in stack if file.endswith(COLLECTIVE_FILES)]
            wait = {"operation": calls[-1]}
        clock = time.pthread_getcpuclockid(threading.main_thread().ident or 0)
        previous_cpu_s = self.cpu_s
        self.cpu_s = time.clock_gettime(clock)
        return {
            "stack": stack,
            "wait": wait,
            "is_in_ddp": is_in_ddp,
            "is_still": self.num_still > 0,
            "is_idle": self.cpu_s - previous_cpu_s < IDLE_CPU_S,
        }
