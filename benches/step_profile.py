"""Attributes the CPU time of a training step to its parts, by wrapping functions in the script.

The clock covers the training thread and, under Muster, the rank's process. It stands still while a job is suspended.
"""

import json
import os
import pkgutil
import socket
import struct
import sys
import time
from collections.abc import Callable
from functools import wraps
from typing import Any

# The variable that turns the profile on. Its value is `muster` or `stock`.
PROFILE_VARIABLE = "STEP_PROFILE"

COPIES = "copies of the gradient"
ALL_REDUCE = "all-reduce, mean and digest"
ROUND_TRIPS = "round trips to the rank"
RANK = "the rank, beside the program"
OTHER = "data, callbacks and the rest of the loop"

# The functions of each part, if the script has imported their library. A nested call counts only for its own part.
PARTS = {
    "forward and backward": ["transformers:Trainer.training_step", "torch.nn:Module.__call__", "torch:Tensor.backward"],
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
    RANK: [],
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
    """Writes one line of JSON per step to a file ``profile-PID``. Create it once the model exists."""

    def __init__(self, system: str) -> None:
        self._seconds = dict.fromkeys(PARTS, 0.0)
        self._part = OTHER
        self._thread_s = 0.0
        self._other_threads_s = 0.0
        self._rank_clock: int | None = None
        self._rank_s = 0.0
        for part, names in PARTS.items():
            for name in names:
                if _is_used(name, system):
                    owner, _, attribute = name.rpartition(".")
                    self._wrap(pkgutil.resolve_name(owner), attribute, part)
        if system == "muster":
            self._wrap_requests()

    def end_step(self) -> None:
        self._charge(self._part)
        # Gloo reduces in threads of its own.
        other_threads_s = time.process_time() - time.thread_time()
        self._seconds[ALL_REDUCE] += other_threads_s - self._other_threads_s
        self._other_threads_s = other_threads_s
        with open(f"profile-{os.getpid()}", "a") as file:
            print(json.dumps(self._seconds), file=file)
        self._seconds = dict.fromkeys(PARTS, 0.0)

    def _charge(self, part: str) -> None:
        """Add the training thread's time since the last call to a part."""
        reading = time.thread_time()
        self._seconds[part] += reading - self._thread_s
        self._thread_s = reading

    def _charge_rank(self, part: str) -> None:
        """Add the rank's time since the last call to a part."""
        assert self._rank_clock is not None
        reading = time.clock_gettime(self._rank_clock)
        self._seconds[part] += reading - self._rank_s
        self._rank_s = reading

    def _wrap(self, owner: object, attribute: str, part: str) -> None:
        original: Callable[..., object] = getattr(owner, attribute)

        @wraps(original)
        def timed(*args: Any, **kwargs: Any) -> object:
            outer = self._part
            if outer == part:
                return original(*args, **kwargs)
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
            if self._rank_clock is None:
                self._rank_clock = _clock_of_peer(rank.sockets[0])
            self._charge(self._part)
            self._charge_rank(RANK)
            reply = original(rank, step, result)
            if isinstance(result, Status):
                part = ROUND_TRIPS
            elif reply.action == UPDATE:
                part = ALL_REDUCE
            else:
                part = COPIES
            self._charge(part)
            self._charge_rank(part)
            return reply

        Rank.request = request  # type: ignore[method-assign, assignment]


def cpu_clock(pid: int) -> int:
    """Return the clock of the CPU time of a process."""
    return ~pid << 3 | CPUCLOCK_SCHED


def _is_used(name: str, system: str) -> bool:
    """Return whether a script may call the function ``name``, so that wrapping it imports no other library."""
    module, _, _ = name.partition(":")
    if module.startswith("muster") and system != "muster":
        return False
    library = module.removeprefix("muster.")
    return library not in ("accelerate", "transformers") or library in sys.modules


def _clock_of_peer(connection: socket.socket) -> int:
    """Return the clock of the CPU time of the process at the other end of a Unix socket."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid: int = struct.unpack("3i", credentials)[0]
    return cpu_clock(pid)
