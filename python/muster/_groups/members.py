"""This process's place in its replica group, and small messages among the group's members."""

import io
import itertools
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any

import torch

from muster._internals import distributed
from muster._reduction.group import Group, GroupError
from muster._serialize import dumps, load

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

# A message of up to this size, with its length, takes a single exchange.
_HEAD_BYTES = 512
_LENGTH_BYTES = 8
# Up to this number of members, all pairs are connected, and a gather has one stage.
_MAX_ALL_PAIRS = 32

_connection_numbers = itertools.count()


class Members:
    """The members of a replica group. Their messages use neither the program's process groups nor its GPU."""

    def __init__(self, host: str, data_mesh: "DeviceMesh | None") -> None:
        self.position = int(os.environ["RANK"])
        self.size = int(os.environ["WORLD_SIZE"])
        self.data_mesh = data_mesh
        # The positions among which a shard's samples are split, including this one.
        self.data_positions = [self.position] if data_mesh is None else positions_in(data_mesh)
        self.data_size = len(self.data_positions)
        self.require_process_group("muster.Run")
        self._host = host
        self._stages = self._connect_stages(range(self.size))

    @property
    def coordinate(self) -> int:
        """This member's index in the data mesh. Members with the same one get the same samples and seeds."""
        return self.data_positions.index(self.position)

    def require_process_group(self, caller: str) -> None:
        """Raise an error without a default process group. Each member would take its tensors for the whole model."""
        if self.size > 1 and not torch.distributed.is_initialized():
            raise RuntimeError(
                f"{caller} needs the default process group, because --group-size is {self.size}; call it after"
                " init_process_group or init_device_mesh, and before destroy_process_group"
            )

    def gather(self, purpose: str, value: object = None) -> list[Any]:
        """Return the values of all members, by position. All must call this with the same ``purpose``."""
        return _gather(self._stages, range(self.size), purpose, value)

    def gather_over_data(self, purpose: str, value: object) -> list[Any]:
        """Like :meth:`gather`, but only among the data mesh. The stages of a pipeline cannot wait for each other."""
        return _gather(self._data_stages, sorted(self.data_positions), purpose, value)

    @cached_property
    def _data_stages(self) -> list[Group]:
        return self._stages if self.data_size == self.size else self._connect_stages(sorted(self.data_positions))

    def _connect_stages(self, positions: Sequence[int]) -> list[Group]:
        stages = plan_stages(positions.index(self.position), len(positions))
        return [_connect(self.position, [positions[index] for index in stage], self._host) for stage in stages]


def _gather(stages: list[Group], positions: Sequence[int], purpose: str, value: object) -> list[Any]:
    data = dumps((purpose, value))
    for group in stages:
        data = _concatenate(group, data)
    stream = io.BytesIO(data)
    messages = [load(stream) for _ in positions]
    for position, (other, _) in zip(positions, messages, strict=True):
        if other != messages[0][0]:
            raise RuntimeError(
                f"member {positions[0]} of the replica group has reached {messages[0][0]}, but member {position} has"
                f" reached {other}; all members must make the same calls, so test run.in_first_group, not run.is_first"
            )
    return [value for _, value in messages]


def plan_stages(position: int, size: int) -> list[range]:
    """Return the positions with which a member exchanges messages in each stage of a gather, including its own.

    The members of a large group form a grid that is as square as possible. They gather each row, and then each column.
    """
    if size <= _MAX_ALL_PAIRS:
        return [range(size)]
    width = size // max(divisor for divisor in range(1, math.isqrt(size) + 1) if size % divisor == 0)
    column = position % width
    return [range(position - column, position - column + width), range(column, size, width)]


def positions_in(mesh: "DeviceMesh") -> list[int]:
    """Return the positions of a device mesh's members, in row-major order."""
    return mesh.mesh.flatten().tolist()


@contextmanager
def _reporting_lost_members() -> Iterator[None]:
    try:
        yield
    except GroupError as error:
        # The rank recognizes this type, and restarts the group instead of failing the job.
        raise torch.distributed.DistNetworkError(f"cannot reach a member of the replica group: {error}") from None


def _connect(position: int, positions: Sequence[int], host: str) -> Group:
    group = Group(torch.device("cpu"), generation=0, rank=positions.index(position), size=len(positions))
    if group.size > 1:
        # Another member may still be loading data for longer than connecting may take. The store has the timeout that
        # the program has chosen.
        _wait_for_all(position, positions, f"muster/arrived/{next(_connection_numbers)}")
        group.timeout = distributed.default_store().timeout  # type: ignore[attr-defined]
    store = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    # The groups of one stage differ in their first position. A lone one has the prefix that the package of 0.6.0 uses,
    # so that a member with that package is found and named.
    suffix = f"-{positions[0]}" if positions[0] else ""
    with _reporting_lost_members():
        group.connect(store, host, prefix=f"muster/members/{next(_connection_numbers)}{suffix}")
    return group


def _wait_for_all(position: int, positions: Sequence[int], prefix: str) -> None:
    store = distributed.default_store()
    store.set(f"{prefix}/{position}", "1")
    store.wait([f"{prefix}/{other}" for other in positions])


def _concatenate(group: Group, body: bytes) -> bytes:
    """Return the bodies of all ranks of a group, in order."""
    data = (_LENGTH_BYTES + len(body)).to_bytes(_LENGTH_BYTES, "little") + body
    heads = _exchange(group, data[:_HEAD_BYTES].ljust(_HEAD_BYTES, b"\0"), [_HEAD_BYTES] * group.size)
    lengths = [int.from_bytes(head[:_LENGTH_BYTES], "little") for head in heads]
    tails = _exchange(group, data[_HEAD_BYTES:], [max(0, length - _HEAD_BYTES) for length in lengths])
    parts = zip(heads, lengths, tails, strict=True)
    return b"".join(head[_LENGTH_BYTES:length] + tail for head, length, tail in parts)


def _exchange(group: Group, data: bytes, lengths: list[int]) -> list[bytes]:
    outputs = [torch.empty(length, dtype=torch.uint8, device="cpu") for length in lengths]
    if data:
        outputs[group.rank] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
    with _reporting_lost_members():
        group.exchange(outputs, [outputs[group.rank]] * group.size)
    return [output.numpy().tobytes() for output in outputs]
