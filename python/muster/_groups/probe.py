"""The probe of ``muster check`` in a member of a replica group. The command sees a group as one process."""

from typing import Any, NoReturn

from muster._groups.members import Members
from muster._loop.context import RunContext
from muster._probe.probe import Probe


class MemberProbe(Probe):
    """Records this member's part of each value. Only position 0 records what concerns the whole group."""

    def __init__(self, plan: str, context: RunContext, num_shards: int, members: Members) -> None:
        self._members = members
        self._location = f" on member {members.position}"
        self._is_first_member = members.position == 0
        has_evaluation = context.evaluation is not None
        super().__init__(plan, context.state, context.schedule, num_shards, has_evaluation=has_evaluation)

    def _stop(self) -> NoReturn:
        # The first exit ends the other members, which must have recorded their state by then.
        self._members.gather("the end of a check")
        super()._stop()

    def _record_split(self, summary: dict[str, Any]) -> None:
        summary["sketches"] = [(name + self._location, sketch) for name, sketch in summary["sketches"]]
        members = self._members.gather("the update", summary)
        summary["sketches"] = [sketch for member in members for sketch in member["sketches"]]
        summary["data_sum"] = sum(member["data_sum"] for member in members)
        for key in ("is_data_random", "is_loss_random", "has_low_precision"):
            summary[key] = any(member[key] for member in members)
        if self._is_first_member:
            super()._record_split(summary)
