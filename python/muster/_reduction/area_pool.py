"""The areas of a program that sums gradients on its device. They are reused, because their views are slow to create."""

from collections.abc import Sequence

import torch

from muster._reduction.compact_area import CompactArea
from muster._reduction.gradient_area import Area, GradientArea, NamedParameters
from muster._tensors.memory import allocate_vector


class AreaPool:
    """Lends any number of float32 areas, and one compact area at a time."""

    def __init__(self, named: NamedParameters, buffers: Sequence[torch.Size], device: torch.device) -> None:
        self._named = named
        self._buffers = buffers
        self._device = device
        self._has_half_precision = any(parameter.dtype != torch.float32 for _, parameter in named)
        self._free: list[GradientArea] = []
        # The compact area in the memory of each float32 area. That of None has its own memory.
        self._compact: dict[GradientArea | None, CompactArea] = {}
        # The float32 area whose memory the lent compact area occupies.
        self._occupied: GradientArea | None = None

    def take(self) -> GradientArea:
        """Lend a float32 area."""
        area = self._free.pop() if self._free else self._allocate()
        area.reset()
        return area

    def take_for_shard(self, is_one_micro_batch: bool) -> Area:
        """Lend an area for a shard. If possible, a half-precision ``.grad`` then takes no memory of its own."""
        if not self._has_half_precision:
            return self.take()
        if is_one_micro_batch:
            # One free area is left for the mean.
            if None not in self._compact and len(self._free) > 1:
                self._occupied = self._free.pop()
            return self._compact_in(self._occupied)
        self._compact.pop(None, None)
        area = self.take()
        if self._free:
            # No area is taken before the shard ends, because its all-reduce does not overlap with it.
            area.staging = self._compact_in(self._free[-1])
        return area

    def to_float32(self, area: Area) -> GradientArea:
        """Return a lent area as it is, or exchange a compact one for its scaled values."""
        if isinstance(area, GradientArea):
            return area
        assert isinstance(area, CompactArea)
        converted = self.take()
        area.copy_to(converted.flat, start=0)
        converted.scale(area.pending_factor)
        self.release(area)
        return converted

    def release(self, area: Area) -> None:
        """Take back a lent area."""
        # These refer to the area, and the cycles would delay freeing it.
        area.on_gradient = area.pending_check = None
        if isinstance(area, GradientArea):
            self._free.append(area)
        elif self._occupied is not None:
            self._free.append(self._occupied)
            self._occupied = None

    def spare(self) -> GradientArea | None:
        """Return an area that may be overwritten until the next one is lent, if one is free."""
        return self._free[0] if self._free else None

    def clear(self) -> None:
        """Free the areas that are not lent."""
        self._free.clear()
        self._compact.clear()

    def _allocate(self) -> GradientArea:
        length = sum(parameter.numel() for _, parameter in self._named) + sum(shape.numel() for shape in self._buffers)
        return GradientArea(self._named, self._buffers, allocate_vector(length + 1, self._device))

    def _compact_in(self, owner: GradientArea | None) -> CompactArea:
        if owner not in self._compact:
            self._compact[owner] = CompactArea(self._named, self._buffers, owner.flat if owner else None)
        self._compact[owner].reset()
        return self._compact[owner]
