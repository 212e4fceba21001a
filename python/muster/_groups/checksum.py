"""A member's term in the checksum of a gradient."""

import math
import zlib
from collections.abc import Sequence

from torch import Tensor

from muster._groups.state import GroupState
from muster._tensors.checksum import MatrixChecksum


class PartChecksum:
    """Covers the parts that this member owns, or with ``is_audit`` all that it holds.

    The sum of a group's terms does not depend on how the tensors are split along their first dimension.
    """

    def __init__(self, state: GroupState, is_audit: bool) -> None:
        self._indices = []
        shapes = []
        origins = []
        for index, (name, _) in enumerate(state.parameters):
            part = state.layout.parts[name]
            if part.is_owned or is_audit:
                height, *others = part.sizes or (1,)
                first_row, *other_offsets = part.offsets or (0,)
                self._indices.append(index)
                shapes.append((height, math.prod(others)))
                origins.append((zlib.crc32(f"{name} {other_offsets}".encode()) << 30, first_row))
        self._checksum = MatrixChecksum(shapes, origins, state.device, is_strict=is_audit)

    def __call__(self, gradients: Sequence[Tensor]) -> Tensor:
        """Return the halves of the term, given this member's part of each trained parameter's gradient."""
        return self._checksum([gradients[index] for index in self._indices])
