"""Sends a rank the gradients of its last micro-batch during the backward pass, so that it can start the all-reduce.

The rank compares them with the final gradient in the shared memory, and repeats the all-reduce if they differ.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from muster._probe.profiler import PROFILER
from muster._reduction.gradient_area import Area, NamedParameters
from muster._reduction.worker import Worker
from muster._tensors.memory import like

# The number of elements in a message. They stay in the CPU cache while they are scaled, copied and summed.
_PART_SIZE = 1 << 17

# Takes the position of the first value, and float32 values in host memory.
SendPart = Callable[[int, Tensor], None]


class HostOverlap:
    """The sender of one process."""

    def __init__(self, named: NamedParameters, device: torch.device, send: SendPart) -> None:
        self._starts = [0, *accumulate(parameter.numel() for _, parameter in named)]
        self._worker = Worker(device)
        self._send = send
        self._num_sent = 0
        self.num_hidden = 0
        """The number of elements that were sent before the last gradient."""

    @contextmanager
    def sending(self, area: Area, is_first: bool, current_factor: Callable[[], float]) -> Iterator[None]:
        """Return a context for a shard's last micro-batch. Afterwards, nothing reads the area any more."""
        self._num_sent = self.num_hidden = 0
        if not is_first:
            area.apply_pending_factor()
        area.on_gradient = partial(self._on_gradient, area, is_first, current_factor)
        pid = os.getpid()
        try:
            yield
        finally:
            area.on_gradient = None
            # A forked child may unwind the loop too, but has no worker. The next request reports a lost rank.
            if os.getpid() == pid:
                with suppress(OSError):
                    self._worker.join()

    def _on_gradient(self, area: Area, is_first: bool, current_factor: Callable[[], float], index: int) -> None:
        factor = current_factor()
        _, parameter = area.named[index]
        # A micro-batch without weight is left out, whatever its gradients are.
        if factor == 0 or parameter.numel() == 0:
            return
        if self._num_sent == 0:
            PROFILER.begin_overlap()
        self.num_hidden = self._num_sent
        self._num_sent += parameter.numel()
        if is_first:
            (values,) = area.pieces(self._starts[index], self._starts[index + 1])
            self._worker.submit(partial(self._send_scaled, index, values, factor))
        else:
            self._worker.submit(partial(self._send_sum, area, index, parameter.grad, factor))

    def _send_sum(self, area: Area, index: int, gradient: Tensor | None, factor: float) -> None:
        _, parameter = area.named[index]
        values = area.views[index].new_empty(parameter.numel())
        area.preview_sum(index, gradient, factor, out=like(parameter, values))
        self._send_scaled(index, values, factor=1)

    def _send_scaled(self, index: int, values: Tensor, factor: float) -> None:
        for offset in range(0, len(values), _PART_SIZE):
            part = values[offset : offset + _PART_SIZE].float()
            self._send(self._starts[index] + offset, (part if factor == 1 else part * factor).cpu())
