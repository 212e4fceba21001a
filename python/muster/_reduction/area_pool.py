"""The areas of a program that sums gradients on its device. They are reused, because their views are slow to create."""

from collections.abc import Sequence

import torch
from torch import Tensor

from muster._reduction.compact_area import CompactArea
from muster._reduction.gradient_area import Area, GradientArea, NamedParameters
from muster._reduction.lazy_area import LazyArea
from muster._tensors.memory import allocate_pinnable, allocate_vector, pin

_HOST = torch.device("cpu")


class AreaPool:
    """Lends any number of float32 areas, and one compact area at a time."""

    def __init__(self, named: NamedParameters, buffers: Sequence[torch.Size], device: torch.device) -> None:
        self._named = named
        self._buffers = buffers
        self._device = device
        self._length = sum(parameter.numel() for _, parameter in named) + sum(map(torch.Size.numel, buffers)) + 1
        self._has_half_precision = any(parameter.dtype != torch.float32 for _, parameter in named)
        self._free: list[GradientArea] = []
        self._free_on_host: list[GradientArea] = []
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
            # An overlap unsets this before it takes an area for the mean.
            area.staging = self._compact_in(self._free[-1])
        return area

    def take_for_mean(self) -> Area:
        """Lend an area for the mean over all shards."""
        return self.take()

    def to_float32(self, area: Area) -> GradientArea:
        """Return a lent float32 area as it is, or exchange another one for its scaled values."""
        return area if isinstance(area, GradientArea) else self._exchange(area, self.take())

    def to_host(self, area: Area) -> GradientArea:
        """Exchange a lent area for its scaled values in host memory, unless it is already there."""
        if isinstance(area, GradientArea) and area.device == _HOST:
            return area
        return self._exchange(area, self._free_on_host.pop() if self._free_on_host else self._allocate_on_host())

    def release(self, area: Area) -> None:
        """Take back a lent area."""
        # These refer to the area, and the cycles would delay freeing it.
        area.on_gradient = area.pending_check = None
        if isinstance(area, GradientArea):
            (self._free if area.device == self._device else self._free_on_host).append(area)
        elif self._occupied is not None:
            self._free.append(self._occupied)
            self._occupied = None

    def spare_views(self) -> Sequence[Tensor] | None:
        """Return a tensor for each parameter that may be overwritten until the next area is lent, if there are any."""
        return self._free[0].views if self._free else None

    def clear_host(self) -> None:
        """Free the areas in host memory that are not lent."""
        self._free_on_host.clear()

    def clear(self) -> None:
        """Free the areas that are not lent."""
        self._free.clear()
        self._compact.clear()
        self.clear_host()

    def _exchange(self, area: Area, converted: GradientArea) -> GradientArea:
        area.convert_into(converted)
        self.release(area)
        return converted

    def _allocate(self) -> GradientArea:
        return GradientArea(self._named, self._buffers, allocate_vector(self._length, self._device))

    def _allocate_on_host(self) -> GradientArea:
        area = GradientArea(self._named, self._buffers, allocate_pinnable(self._length))
        pin(area.flat, self._device, owner=area)
        return area

    def _compact_in(self, owner: GradientArea | None) -> CompactArea:
        if owner not in self._compact:
            self._compact[owner] = CompactArea(self._named, self._buffers, owner.flat if owner else None)
        self._compact[owner].reset()
        return self._compact[owner]


class LazyAreaPool(AreaPool):
    """The pool of a job without master weights. Only the sums of several shards are in float32."""

    def take_for_shard(self, is_one_micro_batch: bool) -> Area:
        return LazyArea(self._named, self._buffers, self._device)

    def take_for_mean(self) -> Area:
        return LazyArea(self._named, self._buffers, self._device)

    def release(self, area: Area) -> None:
        super().release(area)
        if isinstance(area, LazyArea):
            area.free()

    def spare_views(self) -> Sequence[Tensor] | None:
        return super().spare_views() or LazyArea(self._named, self._buffers, self._device).views
