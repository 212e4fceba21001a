"""Follows a script's use of ``process_index``, which tells only whether a rank is the first."""

from collections.abc import Sequence
from types import FrameType
from typing import Any

from muster._adapter.divided_data import check_division_by_rank
from muster._adapter.divided_work import DividedWork, describe_line
from muster._data.sources import Source
from muster._host import startup
from muster._plan import launch_plan

_REASON = (
    "process_index is 0 on the main process and 1 on all others, so some parts would be missing; give every rank all of"
    " the work, which prepare and map_batches divide"
)


def _is_program_module(name: str) -> bool:
    return name.partition(".")[0] not in ("accelerate", "datasets", "torch", "transformers")


class RankReads:
    """Refuses a script with several shards that divides its data or other work by ``process_index``."""

    def __init__(self, num_shards: int) -> None:
        self._has_several_shards = num_shards > 1
        self._has_read_num_processes = False
        self._first_line: str | None = None
        self._work = DividedWork(lambda: self._has_read_num_processes, _is_program_module, _REASON)

    def on_process_index(self, frame: FrameType) -> None:
        """Record that a frame reads the index."""
        self._first_line = self._first_line or describe_line(frame)
        self._check_line(frame)

    def on_num_processes(self, frame: FrameType) -> None:
        """Record that a frame reads the number of processes."""
        self._has_read_num_processes = True
        self._check_line(frame)

    def check_data(self, source: Source, seed: int, validation_sets: Sequence[Any]) -> None:
        """Compare the data with that of a trial as rank 1, if the script has read the index."""
        if self._has_several_shards:
            was_checked = launch_plan().has_checkpoint
            check_division_by_rank(
                source, seed, validation_sets, lambda: self._first_line, "muster.accelerate", was_checked
            )

    def watch(self) -> None:
        """Check the rest of the script, which may have both numbers in its own variables."""
        if self._has_several_shards:
            self._work.watch()

    def _check_line(self, frame: FrameType) -> None:
        # The trial has to get as far as its data.
        trial = startup.second_rank()
        if self._has_several_shards and self._first_line and not (trial and trial.output_file):
            self._work.check_line(frame)
