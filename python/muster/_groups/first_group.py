"""Side effects that all members of the first replica group perform together."""

import os
from collections.abc import Callable

from muster._checks.warnings import Warnings
from muster._groups.export import export
from muster._groups.members import Members
from muster._groups.state import GroupState
from muster._host.rank import EVALUATE
from muster._loop.first_rank import FirstRank


class FirstGroup(FirstRank):
    """Tracks whether this member is in the first group, all of whose members take part in an export."""

    _state: GroupState
    in_first_group = False

    def __init__(self, state: GroupState, warnings: Warnings, members: Members, *, in_first_group: bool) -> None:
        super().__init__(state, warnings)
        self._members = members
        self.in_first_group = in_first_group
        # These run on every member when its group becomes the first.
        self._group_callbacks: list[Callable[[], None]] = []
        self._was_in_first_group = False

    def add_callback(self, callback: Callable[[], None], *, is_collective: bool) -> None:
        (self._group_callbacks if is_collective else self._callbacks).append(callback)

    def on_command(self, action: int, *, in_first_group: bool) -> None:
        """Take the role that a command assigns. ``action`` is the host's equivalent of that command."""
        self.in_first_group = in_first_group
        self.on_action(action, is_first=in_first_group and self._members.position == 0)
        if action == EVALUATE:
            return
        if in_first_group and not self._was_in_first_group:
            for callback in self._group_callbacks:
                callback()
        self._was_in_first_group = in_first_group

    def _write(self, path: str | os.PathLike[str]) -> None:
        self._members.require_process_group("run.export")
        self._state.fsdp.reshard()
        export(path, self._state.weights(), self._state.buffer_names)
