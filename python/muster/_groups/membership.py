"""Joins a replica group when ``muster.Run`` is created, which is before the backend connects to the rank."""

from collections.abc import Iterable, Sequence

from torch.distributed.device_mesh import DeviceMesh

from muster._checks.warnings import Warnings
from muster._groups.connection import Settings
from muster._groups.first_group import FirstGroup
from muster._groups.members import Members
from muster._groups.state import GroupState
from muster._groups.support import check_support
from muster._state.state import Unfreezable


class Membership:
    """A member's state and its place in its group. Creating one is a collective."""

    def __init__(
        self,
        parts: Sequence[object],
        reserve_bytes: int,
        unfreeze: Unfreezable | Iterable[Unfreezable],
        data_mesh: DeviceMesh | None,
        warnings: Warnings,
    ) -> None:
        if data_mesh is not None and not hasattr(data_mesh, "get_coordinate"):
            raise TypeError(f'data_mesh must be a DeviceMesh, such as mesh["dp"], got {type(data_mesh).__name__}')
        self.state = GroupState(parts, reserve_bytes, unfreeze)
        self.settings = Settings.from_plan()
        self.members = Members(self.settings.host, data_mesh)
        check_support(self.state, self.members, data_mesh, self.settings.is_elastic)
        self.first_group = FirstGroup(self.state, warnings, self.members, in_first_group=self.settings.in_first_group)
