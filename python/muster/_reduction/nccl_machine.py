"""A second NCCL communicator, for the transfers within a machine.

In a communicator that spans many machines, all peers on NVLink share a single channel, which is slower than the network
(``ncclP2pChannelBaseForRound`` and ``ncclTopoComputeP2pChannels`` in NCCL's source).
"""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from muster._reduction.nccl import Communicator


class MachineCommunicators:
    """Has the methods of a ``Communicator``. ``neighbors`` are the ranks of ``within``, as ``between`` numbers them."""

    def __init__(self, within: Communicator, between: Communicator, neighbors: Sequence[int]) -> None:
        self._within = within
        self._between = between
        self._local_ranks = {peer: local_rank for local_rank, peer in enumerate(neighbors)}

    def run(self, name: str, *arguments: Any) -> None:
        self._between.run(name, *arguments)

    def transfer(self, receives: Mapping[int, Tensor], sends: Mapping[int, Tensor]) -> None:
        """Queue the transfers within the machine first, as all ranks do."""
        local_receives, remote_receives = self._split(receives)
        local_sends, remote_sends = self._split(sends)
        self._within.transfer(local_receives, local_sends)
        self._between.transfer(remote_receives, remote_sends)

    def abort(self) -> None:
        self._within.abort()
        self._between.abort()

    def is_stuck(self) -> bool:
        return self._within.is_stuck() or self._between.is_stuck()

    def _split(self, tensors: Mapping[int, Tensor]) -> tuple[dict[int, Tensor], dict[int, Tensor]]:
        remote = dict(tensors)
        local = {local_rank: remote.pop(peer) for peer, local_rank in self._local_ranks.items() if peer in remote}
        return local, remote
