"""Attributes the CPU time of a Transformers trainer's step to its parts, by wrapping functions in the script.

The clock covers the training thread and, under Muster, the rank's process. It stands still while a job is suspended.
"""

import json
import os
import pkgutil
import socket
import struct
import time
from collections.abc import Callable
from functools import wraps
from typing import Any

COPIES = "copies of the gradient"
ALL_REDUCE = "all-reduce, mean and digest"
ROUND_TRIPS = "round trips to the rank"
OTHER = "data, callbacks and the rest of the loop"

# The functions of each part. A nested call counts only for its own part.
PARTS = {
    "forward and backward": ["transformers:Trainer.training_step"],
    "clipping": ["accelerate:Accelerator.clip_grad_norm_", "muster.transformers:_update.clip_gradients"],
    "optimizer": ["torch.optim:AdamW.step"],
    COPIES: [
        "muster._reduction.gradient_area:Area._move",
        "muster._reduction.gradient_area:Area.store",
        "muster._reduction:tied_weights._move_to_area",
    ],
    "weighting, norms and the search for NaN": [
        "muster._reduction.gradients:Gradients.write_contribution",
        "muster._reduction.gradients:Gradients.receive",
    ],
    ALL_REDUCE: [],
    ROUND_TRIPS: [],
    "scanner": [
        "muster._checks.unsaved:UnsavedState.end_step",
        "muster._scan.scanner:Scanner.scan",
    ],
    "saving the state and its checksums": ["muster._state.state:State.save"],
    "checks of the loss": [
        "muster._checks.monitor:LoopMonitor._on_backward",
        "muster._checks.monitor:LoopMonitor.begin_micro_batch",
        "muster._checks.monitor:LoopMonitor.end_micro_batch",
    ],
    "seeding": ["muster._loop.context:RunContext.seed"],
    OTHER: [],
}

# Linux's number for a clock of exact CPU time, as in clock_getcpuclockid(3).
CPUCLOCK_SCHED = 2


class StepProfile:
    """Writes one line of JSON per step to a file ``profile-PID``."""

    def __init__(self, system: str) -> None:
        self._seconds = dict.fromkeys(PARTS, 0.0)
        self._part = OTHER
        self._clocks = [time.CLOCK_THREAD_CPUTIME_ID]
        self._last_reading = 0.0
        self._other_threads_s = 0.0
        for part, names in PARTS.items():
            for name in names:
                if system == "muster" or not name.startswith("muster"):
                    owner, _, attribute = name.rpartition(".")
                    self._wrap(pkgutil.resolve_name(owner), attribute, part)
        if system == "muster":
            self._wrap_requests()

    def end_step(self, step: int) -> None:
        self._charge(self._part)
        # Gloo reduces in threads of its own.
        other_threads_s = time.process_time() - time.thread_time()
        self._seconds[ALL_REDUCE] += other_threads_s - self._other_threads_s
        self._other_threads_s = other_threads_s
        with open(f"profile-{os.getpid()}", "a") as file:
            print(json.dumps(self._seconds), file=file)
        self._seconds = dict.fromkeys(PARTS, 0.0)

    def _charge(self, part: str) -> None:
        """Add the time since the last call to a part."""
        reading = sum(map(time.clock_gettime, self._clocks))
        self._seconds[part] += reading - self._last_reading
        self._last_reading = reading

    def _wrap(self, owner: object, attribute: str, part: str) -> None:
        original: Callable[..., object] = getattr(owner, attribute)

        @wraps(original)
        def timed(*args: Any, **kwargs: Any) -> object:
            outer = self._part
            self._charge(outer)
            self._part = part
            try:
                return original(*args, **kwargs)
            finally:
                self._charge(part)
                self._part = outer

        setattr(owner, attribute, timed)

    def _wrap_requests(self) -> None:
        from muster._host.rank import UPDATE, Rank, Reply, ShardResult, Status

        original = Rank.request

        def request(rank: Rank, step: int, result: ShardResult | Status) -> Reply:
            if len(self._clocks) == 1:
                credentials = rank.sockets[0].getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
                pid, *_ = struct.unpack("3i", credentials)
                self._clocks.append(~pid << 3 | CPUCLOCK_SCHED)
            self._charge(self._part)
            reply = original(rank, step, result)
            if isinstance(result, Status):
                self._charge(ROUND_TRIPS)
            else:
                self._charge(ALL_REDUCE if reply.action == UPDATE else COPIES)
            return reply

        Rank.request = request  # type: ignore[method-assign, assignment]
