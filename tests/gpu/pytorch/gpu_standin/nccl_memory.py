"""Calculates the device memory that an NCCL communicator takes on each GPU, outside PyTorch's allocator.

This follows the source of NCCL 2.30.7, whose files the comments name, and has not been measured. It assumes machines
of H100s with NVSwitch, and a 400 Gb/s NIC with GPUDirect RDMA for each GPU. Trees, NVLink SHARP and transfers through
another GPU's NIC (PXN) take more. ``../src/buffers.c`` charges the stand-in's communicators the same amounts.
"""

import math
from dataclasses import dataclass

_MIB = 1 << 20
# These are per channel. A sender has a header, and a receiver also the 9.2 MiB of the three protocols. Both are rounded
# up to 2 MiB (transport/p2p.cc, `p2pSendSetup` and `p2pRecvSetup`).
_CONNECTION_BYTES = (2 + 10) * _MIB
# All peers on other machines share 16 chunks of 128 KiB in each direction (transport/net.cc, `sharedNetBuffersInit`).
_NETWORK_POOL_BYTES = 2 * 2 * _MIB
# NCCL doubles the rings that its search finds (graph/connect.cc). These assume 12 over NVSwitch, and 8 over the NICs.
_CHANNELS_ON_ONE_MACHINE = 24
_CHANNELS_BETWEEN_MACHINES = 16
# A peer gets two channels for each of 18 NVLinks, or one for each 14 GB/s (graph/paths.cc, `ncclTopoGetNchannels`).
_CHANNELS_PER_NVLINK_PEER = 36
_CHANNELS_PER_NETWORK_PEER = 4
_PEERS_PER_BATCH = 8


@dataclass(frozen=True, kw_only=True)
class Communicator:
    """The layout of a communicator, and the fields of its ``ncclConfig_t`` that change its memory."""

    num_ranks: int
    spans_machines: bool
    max_ctas: int | None = None
    channels_per_net_peer: int | None = None
    max_p2p_peers: int | None = None

    def ring_bytes(self) -> int:
        """Return the memory that the first collective takes."""
        return self._ring_channels() * _CONNECTION_BYTES if self.num_ranks > 1 else 0

    def transfer_bytes(self, *, num_local_peers: int, num_remote_peers: int) -> int:
        """Return the memory for sending to, and receiving from, peers on this machine and on others."""
        local_bytes = num_local_peers * self.channels_per_peer() * _CONNECTION_BYTES
        remote_bytes = self._transfer_channels() * _NETWORK_POOL_BYTES if num_remote_peers else 0
        return local_bytes + remote_bytes

    def channels_per_peer(self) -> int:
        """Return the channels of a transfer. The slowest peer decides for all (``ncclTopoComputeP2pChannels``)."""
        total = self._transfer_channels()
        if not self.spans_machines:
            return min(total, _next_power_of_two(_CHANNELS_PER_NVLINK_PEER))
        if self.channels_per_net_peer:
            return min(total, _next_power_of_two(self.channels_per_net_peer))
        num_peers = min(self.num_ranks, self.max_p2p_peers or self.num_ranks)
        channels = _CHANNELS_PER_NETWORK_PEER
        while channels > 1 and channels * math.ceil(num_peers / _PEERS_PER_BATCH) > total:
            channels //= 2
        return channels

    def _ring_channels(self) -> int:
        channels = _CHANNELS_BETWEEN_MACHINES if self.spans_machines else _CHANNELS_ON_ONE_MACHINE
        return min(channels, self.max_ctas or channels)

    def _transfer_channels(self) -> int:
        return _next_power_of_two(self._ring_channels())


def _next_power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()
