"""Hosts, which decide what the program computes next: a Muster rank, or an in-process stand-in with the same sums."""

import json
import os
import socket
import struct
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor

# The actions that a host can request. The values are part of the wire protocol.
COMPUTE, UPDATE, LOAD_STATE, FINISH, EVALUATE, EVALUATED = 1, 2, 3, 4, 5, 6

_ASK = struct.Struct("<QII32sI")
_ANSWER = struct.Struct("<IIQII")


@dataclass(frozen=True)
class ShardResult:
    """The result of a shard or validation chunk: the count and digest of its samples, and its metric sums."""

    shard: int
    num_samples: int
    digest: bytes
    sums: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Answer:
    """The next action that the host requests."""

    action: int
    shard: int = 0
    step: int = 0
    is_first: bool = True
    # Metric means over the step's batch (`UPDATE`) or over the validation set (`EVALUATED`).
    means: dict[str, float] = field(default_factory=dict)


class Host(Protocol):
    """The owner of the memory that holds the training state, which also decides the program's next action."""

    memory: Tensor
    num_shards: int
    # The step of the state in `memory`, or None if it holds no state yet.
    step: int | None
    # Forked children must close these sockets. While any copy is open, the rank considers the
    # program alive.
    sockets: list[socket.socket]

    def ask(self, step: int, done: ShardResult | None) -> Answer: ...


def _receive_exactly(connection: socket.socket, length: int) -> bytes:
    received = connection.recv(length, socket.MSG_WAITALL)
    if len(received) < length:
        raise SystemExit("lost the connection to the rank that started this program")
    return received


class Rank:
    """A connection to the rank that started this program."""

    # A rank serves only one connection.
    is_connected = False

    def __init__(self, address: str, hello: dict[str, Any], length: int) -> None:
        self._connection = socket.socket(socket.AF_UNIX)
        self.sockets = [self._connection]
        self._connection.connect("\0" + address)
        encoded = json.dumps(hello).encode()
        self._connection.sendall(struct.pack("<I", len(encoded)) + encoded)
        (welcome_length,) = struct.unpack("<I", _receive_exactly(self._connection, 4))
        welcome = json.loads(_receive_exactly(self._connection, welcome_length))
        self.num_shards: int = welcome["num_shards"]
        self.step: int | None = welcome["step"]
        self.memory = torch.from_file(welcome["memory"], shared=True, size=length, dtype=torch.float32)

    def ask(self, step: int, done: ShardResult | None) -> Answer:
        # Send the sums as strings, because JSON cannot represent NaN or infinity.
        sums = {name: repr(value) for name, value in done.sums.items()} if done else {}
        metrics = json.dumps(sums).encode() if sums else b""
        shard, samples, digest = (done.shard + 1, done.num_samples, done.digest) if done else (0, 0, bytes(32))
        head = _ASK.pack(step, shard, samples, digest, len(metrics))
        self._connection.sendall(head + metrics)
        action, shard, step, is_first, length = _ANSWER.unpack(_receive_exactly(self._connection, _ANSWER.size))
        means = json.loads(_receive_exactly(self._connection, length)) if length else {}
        return Answer(action, shard, step, bool(is_first), {name: float(mean) for name, mean in means.items()})


class InProcessHost:
    """A host for running without a rank. All shards run in this process and are summed in the same order."""

    def __init__(
        self,
        num_shards: int,
        total_steps: int,
        num_elements: int,
        length: int,
        evaluation: dict[str, int] | None = None,
    ) -> None:
        self._total_steps = total_steps
        self._evaluation = evaluation
        self._evaluated = 0
        self.memory = torch.zeros(length)
        self.num_shards = num_shards
        self.step: int | None = None
        self.sockets: list[socket.socket] = []
        self._gradient = self.memory[:num_elements]
        self._sums: dict[tuple[int, int], Tensor] = {}
        self._done: list[ShardResult] = []

    def ask(self, step: int, done: ShardResult | None) -> Answer:
        if self._evaluation and self._evaluated < step:
            is_due = step == self._total_steps or step % self._evaluation["every"] == 0
            if is_due:
                return self._evaluate(step, done, self._evaluation["num_chunks"])
        if done is None:
            self._done = []
            return Answer(COMPUTE if step < self._total_steps else FINISH)
        self._add(done.shard)
        self._done.append(done)
        if done.shard + 1 < self.num_shards:
            return Answer(COMPUTE, done.shard + 1)
        torch.div(self._sums.pop((0, self.num_shards)), self.num_shards, out=self._gradient)
        return Answer(UPDATE, means=self._means())

    def _evaluate(self, step: int, done: ShardResult | None, num_chunks: int) -> Answer:
        self._done = [*self._done, done] if done else []
        if len(self._done) < num_chunks:
            return Answer(EVALUATE, len(self._done))
        self._evaluated = step
        return Answer(EVALUATED, means=self._means())

    def _means(self) -> dict[str, float]:
        """Return the metric means, summed in the same order as on ranks."""
        sums: dict[str, float] = {}
        for done in self._done:
            for name, value in done.sums.items():
                sums[name] = sums.get(name, 0.0) + value
        num_samples = sum(done.num_samples for done in self._done)
        return {name: value / num_samples for name, value in sorted(sums.items())}

    def _add(self, shard: int) -> None:
        """Add a shard's gradient to the binary reduction tree, merging upward while the sibling's sum is available."""
        node, total = (shard, shard + 1), self._gradient.clone()
        while node != (0, self.num_shards):
            parent, left, right = self._parent(node)
            other = self._sums.pop(right if node == left else left, None)
            if other is None:
                break
            total = total + other if node == left else other + total
            node = parent
        self._sums[node] = total

    def _parent(self, node: tuple[int, int]) -> tuple[tuple[int, int], tuple[int, int], tuple[int, int]]:
        start, end = 0, self.num_shards
        while True:
            middle = start + (1 << (end - start - 1).bit_length() - 1)
            left, right = (start, middle), (middle, end)
            if node in (left, right):
                return (start, end), left, right
            start, end = left if node[1] <= middle else right


def create_host(hello: dict[str, Any], num_shards: int, num_elements: int, length: int) -> Host:
    """Connect to the rank that started this program, or return an in-process host if there is none."""
    address = os.environ.get("MUSTER_PROGRAM")
    if address:
        if Rank.is_connected:
            raise RuntimeError("a program on a rank can have only one training loop: pass all models to one muster.Run")
        Rank.is_connected = True
        return Rank(address, hello, length)
    # Use the same thread count as a rank, because it affects the order of floating-point sums.
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS") or 1))
    return InProcessHost(num_shards, hello["total_steps"], num_elements, length, hello["evaluation"])
