"""The norm and the digest of a mean gradient, which are computed bucket by bucket. Neither depends on the buckets."""

import math

import torch
from torch import Tensor

from muster._reduction.wire_format import DtypeLayout
from muster._tensors.checksum import VectorChecksum


class Summary:
    """The results of the latest all-reduce. They stay on the device."""

    def __init__(self, num_gradients: int, part_size: int, device: torch.device) -> None:
        self._part_size = part_size
        self.norms = torch.zeros(math.ceil(num_gradients / part_size), dtype=torch.float32, device=device)
        """The norm of each part of the gradient, from the last to the first."""
        self._norm_of_part = self.norms.unbind()[::-1]
        self.checksum = VectorChecksum(num_gradients, device)
        self.digest = torch.zeros(2, dtype=torch.int32, device=device)
        """The two halves of the checksum of the float32 mean."""

    def add_norms(self, values: Tensor, start: int, layout: DtypeLayout) -> None:
        """Measure the parts in a bucket, each in the dtype that ``layout`` has for it."""
        may_round = values.dtype == torch.float32 and layout.has_half_precision
        for number, part in enumerate(values.split(self._part_size), start // self._part_size):
            first = number * self._part_size
            stored = part.to(layout.dtype_of(first, first + len(part))) if may_round else part
            torch.linalg.vector_norm(stored, dtype=torch.float32, out=self._norm_of_part[number])
