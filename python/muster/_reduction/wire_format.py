"""Decides which buckets of an all-reduce travel in 16 bits. That never changes a result.

A shard's half-precision gradient is sent as it is, and scaled on arrival. A mean that every rank would round is rounded
before it is sent. Sums of several shards need float32.
"""

import zlib
from bisect import bisect_right
from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor

from muster._reduction.group import Group

HALF_DTYPES = (torch.bfloat16, torch.float16)


class DtypeLayout:
    """The dtypes in which an area keeps its gradients, given the length and the dtype of consecutive parts."""

    def __init__(self, parts: Iterable[tuple[int, torch.dtype]]) -> None:
        self._ends: list[int] = []
        self._dtypes: list[torch.dtype] = []
        end = 0
        for dtype, run in groupby(parts, key=lambda part: part[1]):
            end += sum(length for length, _ in run)
            self._ends.append(end)
            self._dtypes.append(dtype if dtype in HALF_DTYPES else torch.float32)
        self.has_half_precision = any(dtype in HALF_DTYPES for dtype in self._dtypes)
        self.digest = 0
        """A number that float32 holds exactly. It is 0 if no gradient has 16 bits."""
        if self.has_half_precision:
            self.digest = zlib.crc32(repr((self._ends, self._dtypes)).encode()) >> 8 | 1

    def dtype_of(self, start: int, end: int) -> torch.dtype:
        """Return the 16-bit dtype of all values in a range, or else float32."""
        number = bisect_right(self._ends, start)
        is_in_one_run = number < len(self._ends) and end <= self._ends[number]
        return self._dtypes[number] if is_in_one_run else torch.float32


FLOAT32 = DtypeLayout([])


class WireFormat(NamedTuple):
    """The dtypes in which all ranks send their sums and the mean."""

    sums: DtypeLayout = FLOAT32
    mean: DtypeLayout = FLOAT32
    # The factor of each rank's sum, if some of the sums travel in 16 bits.
    factors: Tensor | None = None


def agree_on_format(
    group: Group, sums: DtypeLayout, factor: float, mean: DtypeLayout, device: torch.device
) -> WireFormat:
    """Compare this rank's layouts with those of the others. This waits for the current stream."""
    own = torch.tensor([factor, sums.digest, mean.digest], dtype=torch.float32, device=device)
    gathered = group.all_gather(own)
    _, sum_digests, mean_digests = gathered.T.tolist()
    group.check()
    return WireFormat(
        sums=sums if set(sum_digests) == {sums.digest} else FLOAT32,
        mean=mean if set(mean_digests) == {mean.digest} else FLOAT32,
        factors=gathered[:, 0],
    )
