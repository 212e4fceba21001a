"""Carries out the rank's commands to a program that keeps its training state and gradients on its device.

The commands are defined in the rank's Rust module ``attached::commands``.
"""

import struct
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import NamedTuple

import torch
from torch import Tensor

from muster._host.rank import ShardResult, Status
from muster._reduction.all_reduce import bucket_size
from muster._reduction.exchange import GroupExchange
from muster._reduction.group import AbortListener, Group, GroupError, StuckError, backend_problem
from muster._reduction.link_search import LinkSearch
from muster._state.sharding import NUM_SEGMENTS
from muster._state.state import State
from muster._types import JsonObject


def resident_problem(state: State) -> str | None:
    """Return the reason why a state cannot stay on its device, if there is one."""
    if len(devices := {str(parameter.device) for _, parameter in state.parameters}) > 1:
        return f"the trainable parameters are on several devices ({', '.join(sorted(devices))})"
    return backend_problem(state.device)


class Resident:
    """The process group of such a program, and its partial sums."""

    def __init__(
        self,
        state: State,
        exchange: GroupExchange,
        settings: JsonObject,
        use_host_copy: Callable[[], None],
        pause_update: Callable[[int], None],
    ) -> None:
        self._state = state
        self.exchange = exchange
        self._host = settings["host"]
        self._is_fast = settings["is_fast"]
        self._use_host_copy = use_host_copy
        self._pause_update = pause_update
        self._listener = AbortListener(settings["abort_pipe"], settings["aborted"])
        # The number of times that the current update has paused, or None outside an update.
        self._num_pauses: int | None = None
        # The slices of parameters that the paused update has changed on their holders, with their segments.
        self._updated: Sequence[tuple[int, Tensor]] = ()

    def begin_update(self) -> None:
        """Record that the ranks have committed a step."""
        self._num_pauses = 0
        self._state.release_host_copy()

    def end_update(self) -> None:
        """Record that the step's update is complete."""
        self._num_pauses = None

    def require_update(self) -> None:
        if self._num_pauses is None:
            raise RuntimeError("a sharded optimizer can step only in the outer loop, after the inner loop")

    def gather(self, updated: Sequence[tuple[int, Tensor]]) -> None:
        self._num_pauses = (self._num_pauses or 0) + 1
        self._updated = updated
        self._pause_update(self._num_pauses)
        self._updated = ()

    def execute(self, command: JsonObject) -> ShardResult | Status:
        """Run a command, and return the response to it."""
        name = command["name"]
        fields = {}
        try:
            if name == "reduce":
                payload = _pack(self.exchange.reduce(command["holdings"]))
                return ShardResult(0, payload=payload, metrics=self.exchange.timer.take_metrics())
            if name == "find_bad_link":
                return ShardResult(0, payload=_pack([struct.pack("<I", rank) for rank in self._find_bad_link(command)]))
            if name == "connect":
                self._connect(command)
            elif name == "cancel":
                self.exchange.cancel()
            elif name == "gather":
                self._exchange_parameters(command["segments"])
        except StuckError as error:
            # The rank restarts this program from the host copy.
            self._state.copy_to_host()
            return Status(fields={"error": str(error), "is_stuck": True})
        except GroupError as error:
            return Status(fields={"error": str(error)})
        if name == "hold":
            self._state.hold(command["segments"])
        elif name == "locate_segments":
            fields["segments"] = [self._state.segment_ranges(segment) for segment in range(NUM_SEGMENTS)]
        elif name == "copy_to_host":
            self._state.copy_to_host()
        elif name == "upload":
            self._state.upload((bounds["start"], bounds["end"]) for bounds in command["ranges"])
        elif name == "snapshot":
            self._state.take_snapshot(command["memory"], command["plan"])
            return Status(fields={"has_snapshot": True})
        elif name == "use_host_copy":
            self.close()
            self._use_host_copy()
        return Status(fields=fields)

    def close(self) -> None:
        """Leave the process group, and free the gradients."""
        self._listener.release()
        self.exchange.free()

    def _connect(self, command: JsonObject) -> None:
        num_elements = max(1, self._state.num_elements)
        group = Group(
            self._state.device,
            command["generation"],
            command["rank"],
            command["size"],
            needs_all_peers=self._state.is_sharded,
            is_fast=self._is_fast,
            bucket_size=min(num_elements, bucket_size(num_elements)),
        )
        self._listener.watch(group)
        self.exchange.cancel()
        self.exchange.group = group
        group.connect(command["store"], self._host)

    def _find_bad_link(self, command: JsonObject) -> list[int]:
        search = LinkSearch(self._state.device, command["generation"], command["store"], self._host)
        self._listener.watch(search)
        self.exchange.cancel()
        return search.run(command["rank"], command["size"])

    def _exchange_parameters(self, masks: Sequence[int | None]) -> None:
        """Send the updated slices of each segment from its holders to the other ranks that have a mask."""
        group = self.exchange.group
        assert group is not None
        slices: dict[int, list[Tensor]] = {}
        for segment, values in self._updated:
            # Without master weights, the parameters can have several dtypes.
            slices.setdefault(segment, []).append(values.view(torch.uint8))
        for transfers in _own_rounds(tuple(masks), group.rank):
            own = [transfer for transfer in transfers if transfer.segment in slices]
            sent = {transfer.segment for transfer in own if transfer.source == group.rank}
            packed = {segment: torch.cat(slices[segment]) for segment in sent}
            outputs: list[Tensor | None] = [None] * group.size
            inputs: list[Tensor | None] = [None] * group.size
            received: list[tuple[Tensor, Tensor]] = []
            for segment, source, target in own:
                if source == group.rank:
                    inputs[target] = packed[segment]
                elif target == group.rank:
                    sizes = [len(values) for values in slices[segment]]
                    outputs[source] = buffer = slices[segment][0].new_empty(sum(sizes))
                    received += zip(slices[segment], buffer.split(sizes), strict=True)
            group.exchange(outputs, inputs)
            for values, new_values in received:
                values.copy_(new_values)
        group.synchronize()


def _pack(payloads: Sequence[bytes]) -> bytes:
    return b"".join(struct.pack("<I", len(data)) + data for data in payloads)


class Transfer(NamedTuple):
    """A transfer of a segment's parameters between two ranks."""

    segment: int
    source: int
    target: int


def plan_gather(masks: Sequence[int | None]) -> list[list[Transfer]]:
    """Return the rounds of a gather. In each, a rank sends at most one segment to each other rank.

    The plan depends only on the masks, so all ranks agree on it.
    """
    ranks = {rank: mask for rank, mask in enumerate(masks) if mask is not None}
    queues: dict[tuple[int, int], list[Transfer]] = {}
    for segment in range(NUM_SEGMENTS):
        holders = [rank for rank, mask in ranks.items() if mask >> segment & 1]
        for target in (rank for rank in ranks if rank not in holders):
            source = holders[(target + segment) % len(holders)]
            queues.setdefault((source, target), []).append(Transfer(segment, source, target))
    return [[transfer for transfer in transfers if transfer] for transfers in zip_longest(*queues.values())]


@lru_cache(maxsize=1)
def _own_rounds(masks: tuple[int | None, ...], rank: int) -> list[list[Transfer]]:
    """Return a rank's part of the plan. Making the plan takes long for many ranks, and the masks rarely change."""
    return [[each for each in transfers if rank in (each.source, each.target)] for transfers in plan_gather(masks)]
