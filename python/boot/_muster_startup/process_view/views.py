"""The answers that a program gets when it asks about its processes.

Each method takes the asking ``frame``, which belongs to the program. A result of None stands for the real answer.
"""

import os

from .. import second_rank
from ..plan import LaunchPlan
from ..warnings import warn
from . import callers, seeds

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any, NoReturn, TypeVar

    from ..warnings import Kind

    _Data = TypeVar("_Data")

TORCHRUN_ADVICE = "to keep it, run the command as a torchrun script, with `muster run --torchrun` in place of --adapt"

BEFORE_TRAINING = "before"
TRAINING = "training"
AFTER_TRAINING = "after"


class View:
    """The progress of a process, and the lines in which its program has asked for its place."""

    def __init__(self, plan: LaunchPlan) -> None:
        self.num_replicas = plan.adapted_replicas or 1
        # False if the job has trained its first steps without this view.
        self.shows_processes = plan.shows_processes
        self.is_first = plan.is_first
        self.phase = BEFORE_TRAINING
        # The shard that this process is computing, if any.
        self.shard: int | None = None
        self.second_rank = second_rank.install(plan)
        # The `ModelSums` of the `muster` package, once the program has imported Transformers.
        self.model_sums: Any = None
        self.has_read_world_size = False
        # Whether the program may remember that it is not rank 0. Its rank then restarts it before it becomes that.
        self.has_denied_first = False
        # The first line of the current phase that has read "rank", "device_rank" or "world_size".
        self._reads: dict[str, str] = {}
        self._warned: set[str] = set()
        self._is_creating_data = False

    def is_program(self, frame: "FrameType") -> bool:
        """Returns whether a frame gets this view."""
        return callers.is_program(frame)

    def is_program_module(self, module: str) -> bool:
        """Returns whether a module's code gets this view."""
        return callers.is_program_module(module)

    def is_model(self, frame: "FrameType") -> bool:
        """Returns whether a frame gets this view as part of a framework's model that is computing a batch."""
        return self.model_sums is not None and bool(self.model_sums.includes(frame))

    def enter(self, phase: str) -> None:
        """Records that training begins or ends."""
        self.phase = phase
        self._reads = {}

    def initialize(self) -> None:
        """Records that the stock program would have created its process group by now."""

    def rank(self, frame: "FrameType") -> "int | None":
        """Returns the global rank."""
        self._record("rank", frame)
        return None

    def device_rank(self, frame: "FrameType") -> "int | None":
        """Returns a rank with which scripts also select their GPU, such as ``LOCAL_RANK``."""
        self._record("device_rank", frame)
        return None

    def world_size(self, frame: "FrameType") -> "int | None":
        """Returns the number of processes."""
        if not self.is_model(frame):
            self.has_read_world_size = True
            self._record("world_size", frame)
        return None

    def variable(self, name: str, frame: "FrameType") -> "int | None":
        """Returns the value of one of torchrun's variables."""
        if name == "RANK":
            return self.rank(frame)
        if name == "LOCAL_RANK":
            return self.device_rank(frame)
        return self.world_size(frame)

    def line_that_reads_rank(self) -> "str | None":
        """Returns the line in which the program has learned enough to divide its data, if there is one."""
        return self._reads.get("rank") or self._reads.get("device_rank")

    def reads_only_device_rank(self) -> bool:
        """Returns whether that line may do no more than to select a GPU."""
        return "rank" not in self._reads and "world_size" not in self._reads

    def create_data(self, create: "Callable[[], _Data]", is_equal: "Callable[[_Data, _Data], bool]") -> "_Data":
        """Returns the result of ``create``, which may read the rank without a warning if rank 1 gets equal data."""
        return create()

    def line_of(self, frame: "FrameType") -> str:
        """Returns the program's file and line."""
        return callers.describe(frame)

    def refuse(self, name: str, line: str, reason: str) -> "NoReturn":
        """Ends the program. It could catch an ordinary exception, and train without the operation."""
        raise SystemExit(f"error: --adapt does not support {name} at {line}: {reason}; {TORCHRUN_ADVICE}")

    def warn(self, topic: str, message: str) -> None:
        """Prints a warning for the ``muster`` package of 0.6.0, which a job may still import."""
        self._warn_on_first_rank(topic, message, kind="unknowable")

    def _warn_on_first_rank(self, topic: str, message: str, *, kind: "Kind") -> None:
        """Prints a warning on the first rank, once for its topic."""
        if self.is_first and topic not in self._warned:
            self._warned.add(topic)
            warn(message, kind=kind)

    def _record(self, name: str, frame: "FrameType") -> None:
        if name in self._reads or self.phase == TRAINING or self.num_replicas == 1:
            return
        self._reads[name] = callers.describe(frame)
        if not self._is_creating_data:
            self._warn_if_work_is_divided()

    def _may_divide_work(self) -> bool:
        """Returns whether the code after training has read both the rank and the number of processes."""
        return self.phase == AFTER_TRAINING and "world_size" in self._reads and bool(self.line_that_reads_rank())

    def _warn_if_work_is_divided(self) -> None:
        if self._may_divide_work():
            self._warn_on_first_rank(
                "rank after training",
                f"{self.line_that_reads_rank()} reads the rank, but only rank 0 runs the code after training; if that"
                " code divides its work by rank, the other parts are not done, so run it as a separate command",
                kind="unknowable",
            )


class ReplicaView(View):
    """Each shard is a process. Outside a step, the first rank is process 0, and every other rank is process 1."""

    def __init__(self, plan: LaunchPlan) -> None:
        super().__init__(plan)
        self._has_gpu = plan.has_gpu
        self.has_group = False

    def initialize(self) -> None:
        # One process trains as under plain `python`, unless it calls `init_process_group` itself.
        self.has_group |= self.num_replicas > 1

    def rank(self, frame: "FrameType") -> int:
        super().rank(frame)
        return self._current_rank()

    def device_rank(self, frame: "FrameType") -> int:
        super().device_rank(frame)
        # A rank sees only its own GPU.
        if self._has_gpu and self.second_rank.output_file is None:
            return 0
        return self._current_rank()

    def world_size(self, frame: "FrameType") -> int:
        super().world_size(frame)
        return self.num_replicas

    def create_data(self, create: "Callable[[], _Data]", is_equal: "Callable[[_Data, _Data], bool]") -> "_Data":
        if not self.is_first or self._may_divide_work():
            return create()
        earlier_reads = dict(self._reads)
        self._is_creating_data = True
        try:
            data = create()
            if self._may_divide_work() and self._has_equal_data_as_second_rank(data, create, is_equal):
                self._reads = earlier_reads
        finally:
            self._is_creating_data = False
        self._warn_if_work_is_divided()
        return data

    def _has_equal_data_as_second_rank(
        self, data: "_Data", create: "Callable[[], _Data]", is_equal: "Callable[[_Data, _Data], bool]"
    ) -> bool:
        self.is_first = False
        try:
            return is_equal(data, create())
        except Exception:
            # Rank 1 may need a file that only a real process would have.
            return False
        finally:
            self.is_first = True

    def _current_rank(self) -> int:
        if self.shard is not None:
            return self.shard
        if self.is_first:
            return 0
        if self.phase != BEFORE_TRAINING:
            return 1
        self.has_denied_first = True
        return seeds.other_rank()


class GroupView(View):
    """Each shard is a replica group. Outside a step, the members of every group have the ranks of the first."""

    def __init__(self, plan: LaunchPlan) -> None:
        super().__init__(plan)
        self._position = int(os.environ["RANK"])
        self._group_size = int(os.environ["WORLD_SIZE"])

    def rank(self, frame: "FrameType") -> int:
        return (self.shard or 0) * self._group_size + self._position

    def device_rank(self, frame: "FrameType") -> None:
        return None

    def world_size(self, frame: "FrameType") -> int:
        super().world_size(frame)
        return self.num_replicas * self._group_size

    def variable(self, name: str, frame: "FrameType") -> "int | None":
        return None if name == "LOCAL_WORLD_SIZE" else super().variable(name, frame)
