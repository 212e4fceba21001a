"""Batches reads of small tensors from a device, because each read waits for all work that is queued there."""

from collections.abc import Callable

import torch
from torch import Tensor

Receiver = Callable[[list[float]], None]


class HostReads:
    """Tensors whose values are needed on the host, but not yet."""

    def __init__(self) -> None:
        self._pending: dict[torch.device, list[tuple[Tensor, Receiver]]] = {}

    def add(self, tensor: Tensor, receiver: Receiver) -> None:
        """Have :meth:`flush` pass the current elements of ``tensor`` to ``receiver``."""
        copy = tensor.detach().reshape(-1).to(torch.float64, copy=True)
        self._pending.setdefault(tensor.device, []).append((copy, receiver))

    def flush(self) -> None:
        """Read all tensors with one copy per device, and call their receivers in order."""
        pending = self._pending
        self._pending = {}
        for reads in pending.values():
            values = iter(torch.cat([tensor for tensor, _ in reads]).tolist())
            for tensor, receiver in reads:
                receiver([next(values) for _ in range(tensor.numel())])
