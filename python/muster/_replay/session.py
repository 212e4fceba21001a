"""The plan of ``muster replay``, and its hooks in the training loop."""

import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from muster._plan import launch_plan


class Replay:
    """This process's part in a replay. It reports to the command through files in the plan's folder."""

    def __init__(self, plan: str) -> None:
        self._plan = json.loads(plan)
        self._folder = Path(self._plan["folder"])
        self._breakpoint = self._plan["breakpoint"]
        self._position = int(os.environ["RANK"]) if launch_plan().is_in_group else 0
        self._lists_samples = self._position == 0

    def prepare_process(self) -> None:
        """Let a replica group wait for the debugger. Call this before the program creates its process group."""
        if self._breakpoint and launch_plan().is_in_group:
            from muster._replay import debugger

            debugger.disable_collective_timeouts()

    def refuse(self, reason: str) -> NoReturn:
        """End the replay with an error."""
        (self._folder / "refusal").write_text(reason)
        raise SystemExit(reason)

    def begin_micro_batch(
        self, step: int, number: int, num_slices: int, rows: Callable[[int], list[int]], peers: Sequence[int] = (0,)
    ) -> None:
        """Observe that the program is about to compute slice ``number``, after ``step`` completed steps.

        In a replica group, ``peers`` are the members that divide a shard into slices. Otherwise a slice is a shard.
        """
        if step + 1 != self._plan["step"]:
            return
        width = num_slices // self._plan["num_shards"]
        if self._lists_samples:
            self._lists_samples = False
            shards = (range(start, start + width) for start in range(0, num_slices, width))
            samples = [[row for part in shard for row in rows(part)] for shard in shards]
            (self._folder / "samples.json").write_text(json.dumps(samples))
        if not self._breakpoint or number // width != self._breakpoint["shard"]:
            return
        member = self._breakpoint["member"]
        if member == self._position or (member is None and number % width == 0 and 0 in peers):
            from muster._replay import debugger

            self._breakpoint = None
            debugger.stop_in_user_code(self._folder, f"stopped in shard {number // width} of step {step + 1}")


_instructions = launch_plan().replay
REPLAY = Replay(_instructions) if _instructions else None
