"""The protocol between a training program and its host, and the two kinds of host.

The program computes one shard per request. Both kinds of host sum the gradients in the same order.
"""

import json
import os
import socket
import struct
import threading
import weakref
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor

from muster._host import progress
from muster._host.files import accessible_path
from muster._host.relaunch import require_ranks, second_loop_error
from muster._host.startup import refusal
from muster._host.tree import parent_and_sibling
from muster._plan import OLD_COMMAND, launch_plan
from muster._tensors.memory import create_file, map_file
from muster._types import JsonObject

# The actions that a host can request. The values are part of the wire protocol.
COMPUTE, UPDATE, LOAD_STATE, FINISH, EVALUATE, EVALUATED, COMBINE, COMMAND, CONTINUE, GATHERED = range(1, 11)
_REFUSE = 11

_VERSION = 3
# Takes the place of the shard in a request for an all-gather.
_ALL_GATHER = (1 << 32) - 2
# The same in a message with a part of the gradient.
_GRADIENT_PART = (1 << 32) - 3
# The same in an announcement of writes to tables.
_TABLE_ROWS = (1 << 32) - 4

_REQUEST_HEADER = struct.Struct("<QII32sI")
_REPLY_HEADER = struct.Struct("<IIQII")
_LENGTH = struct.Struct("<I")


@dataclass(frozen=True)
class ShardResult:
    """The result of a shard or validation chunk: the count and digest of its samples, and data for all ranks."""

    shard: int
    num_samples: int = 0
    digest: bytes = bytes(32)
    payload: bytes = b""
    # The metrics of an evaluation (`COMBINE`), the device's timings after a reduction, or an audited shard's checksum.
    metrics: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Status:
    """The state of the program between shards. ``fields`` match the rank's Rust struct ``Status``."""

    metrics: dict[str, float] = field(default_factory=dict)
    fields: JsonObject = field(default_factory=dict)


@dataclass(frozen=True)
class Reply:
    """The next action that the host requests."""

    action: int
    # In an `UPDATE`, this is 1 if a checkpoint follows.
    shard: int = 0
    step: int = 0
    is_first: bool = True
    # The payloads of all shards (`UPDATE`), validation chunks (`COMBINE`) or programs (`GATHERED`).
    payloads: list[bytes] = field(default_factory=list)
    # The metrics of an evaluation (`EVALUATED`).
    metrics: dict[str, float] = field(default_factory=dict)
    # The parsed JSON of an action for a program that keeps its state on its device, or a shard's plan.
    details: Any = None

    @property
    def gradient_norm(self) -> float | None:
        """In an `UPDATE`, the norm of the mean gradient, if the host has measured it. Its bits are in ``step``."""
        (norm,) = struct.unpack("<d", self.step.to_bytes(8, "little"))
        return norm or None


class Endpoint(Protocol):
    """The job's settings and spike detector, which both a host and the rank of a replica group provide."""

    num_shards: int
    # Forked children must close these sockets. While any copy is open, the rank considers the
    # program alive.
    sockets: list[socket.socket]
    # The rank's `SkipPolicy`, or None if the host does not detect spikes.
    skip_policy: JsonObject | None

    def check_step(self, query: JsonObject) -> list[Any]: ...


class Host(Endpoint, Protocol):
    """The owner of the memory that holds the training state, which also decides the program's next action."""

    memory: Tensor
    # A descriptor of the file that `memory` maps from its start.
    memory_file: int
    # The step of the state in `memory`, or None if it holds no state yet.
    step: int | None
    # The settings for keeping the state on the device, or None if `memory` is to have a copy after every step.
    resident: JsonObject | None

    def request(self, step: int, result: ShardResult | Status) -> Reply: ...

    def all_gather(self, message: bytes) -> list[bytes]:
        """Return the messages of the programs that call this in the current update, in rank order.

        They include ``message``. After a failure, and on a standby, that is the only one.
        """

    def send_gradient(self, start: int, values: Tensor) -> None:
        """Send a part of the gradient that is being computed, if the host has asked for that. Any thread may do so."""

    def announce_rows(self, payload: bytes, waits: bool) -> None:
        """Let the host copy rows of tables. Without ``waits``, they may be written only after the next request."""

    def report_loop_exit(self, step: int, status: Status) -> None: ...


def _receive_exactly(connection: socket.socket, length: int) -> bytes:
    received = b""
    # A signal can interrupt a long message.
    while len(received) < length:
        if not (part := connection.recv(length - len(received), socket.MSG_WAITALL)):
            # The rank has exited. The job's events say why, unless it was a standby that is no longer needed.
            raise SystemExit(1)
        received += part
    return received


class Rank:
    """A connection to the rank that started this program."""

    # A rank serves only one connection.
    is_connected = False

    def __init__(self, address: str, hello: JsonObject, length: int) -> None:
        self._connection = socket.socket(socket.AF_UNIX)
        self.sockets = [self._connection]
        self._send_lock = threading.RLock()
        self._connection.connect("\0" + address)
        encoded = json.dumps({**hello, "version": _VERSION}).encode()
        self._connection.sendall(struct.pack("<I", len(encoded)) + encoded)
        (welcome_length,) = struct.unpack("<I", _receive_exactly(self._connection, 4))
        welcome = json.loads(_receive_exactly(self._connection, welcome_length))
        if welcome["version"] < _VERSION:
            raise SystemExit(OLD_COMMAND)
        self.skip_policy: JsonObject | None = welcome["skip_policy"]
        self.resident: JsonObject | None = welcome["resident"]
        self._pid = os.getpid()
        progress.connect(lambda report: self._send(0, Status(fields={"skipping": report})))
        # The payload of each shard that this program has computed. The rank need not send it back.
        self._own_payloads: dict[int, bytes] = {}
        self._computed_shard: int | None = None
        self.num_shards: int = welcome["num_shards"]
        self.step: int | None = welcome["step"]
        with accessible_path(welcome["memory"]) as path:
            self.memory = torch.from_file(path, shared=True, size=length, dtype=torch.float32)
            self.memory_file = os.open(path, os.O_RDONLY)

    def request(self, step: int, result: ShardResult | Status) -> Reply:
        self._send(step, result)
        if isinstance(result, ShardResult) and result.shard == self._computed_shard and result.payload:
            self._own_payloads[result.shard] = result.payload
        header = _receive_exactly(self._connection, _REPLY_HEADER.size)
        action, shard, step, is_first, length = _REPLY_HEADER.unpack(header)
        body = _receive_exactly(self._connection, length)
        if action != CONTINUE:
            self._computed_shard = shard if action == COMPUTE else None
        if action == _REFUSE:
            raise refusal(None)
        if action == EVALUATED:
            metrics = {name: float(value) for name, value in json.loads(body or "{}").items()}
            return Reply(action, shard, step, bool(is_first), metrics=metrics)
        if action not in (UPDATE, COMBINE, GATHERED):
            return Reply(action, shard, step, bool(is_first), details=json.loads(body) if body else None)
        payloads = []
        end = 0
        while end < length:
            start = end + _LENGTH.size
            end = start + _LENGTH.unpack_from(body, end)[0]
            payloads.append(body[start:end])
        if action == UPDATE:
            payloads = [payload or self._own_payloads[number] for number, payload in enumerate(payloads)]
            self._own_payloads = {}
        return Reply(action, shard, step, bool(is_first), payloads)

    def all_gather(self, message: bytes) -> list[bytes]:
        return self.request(step=0, result=ShardResult(_ALL_GATHER, payload=message)).payloads

    def send_gradient(self, start: int, values: Tensor) -> None:
        data = values.numpy().data.cast("B")
        head = _REQUEST_HEADER.pack(start, _GRADIENT_PART + 1, 0, bytes(32), 0)
        with self._send_lock:
            self._connection.sendall(head + _LENGTH.pack(len(data)))
            self._connection.sendall(data)

    def announce_rows(self, payload: bytes, waits: bool) -> None:
        if os.getpid() == self._pid:
            send = self.request if waits else self._send
            send(int(waits), ShardResult(_TABLE_ROWS, payload=payload))

    def check_step(self, query: JsonObject) -> list[Any]:
        """Return the spike detector's next history, and its verdict."""
        return self.request(query["step"] - 1, Status(fields={"query": query})).details

    def report_loop_exit(self, step: int, status: Status) -> None:
        # A forked child may unwind the loop too. If the rank is gone, the program is about to be terminated.
        if os.getpid() == self._pid:
            with suppress(OSError):
                self._send(step, status)

    def _send(self, step: int, result: ShardResult | Status) -> None:
        # Send the metrics as strings, because JSON cannot represent NaN or infinity.
        strings = {name: repr(value) for name, value in result.metrics.items()}
        metrics = json.dumps(strings).encode() if strings else b""
        if isinstance(result, Status):
            head = _REQUEST_HEADER.pack(step, 0, 0, bytes(32), len(metrics))
            payload = json.dumps(result.fields).encode()
        else:
            head = _REQUEST_HEADER.pack(step, result.shard + 1, result.num_samples, result.digest, len(metrics))
            payload = result.payload
        with self._send_lock:
            self._connection.sendall(head + metrics + _LENGTH.pack(len(payload)) + payload)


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
        self._last_evaluated_step = 0
        self._is_evaluation_requested = False
        self.memory_file = create_file(length)
        weakref.finalize(self, os.close, self.memory_file)
        self.memory = map_file(self.memory_file, is_shared=True)
        self.num_shards = num_shards
        self.step: int | None = None
        self.sockets: list[socket.socket] = []
        self._gradient = self.memory[:num_elements]
        self._sums: dict[tuple[int, int], Tensor] = {}
        # The buffers of partial sums that are no longer needed. Reusing them avoids page faults.
        self._free_buffers: list[Tensor] = []
        self.skip_policy: JsonObject | None = None
        self.resident: JsonObject | None = None
        self._payloads: list[bytes] = []

    def request(self, step: int, result: ShardResult | Status) -> Reply:
        if isinstance(result, Status):
            self._payloads = []
            self._is_evaluation_requested = bool(result.fields.get("evaluate"))
            if result.fields.get("stop") or result.fields.get("exhausted"):
                self._total_steps = step
        if self._evaluation and self._last_evaluated_step < step:
            every = self._evaluation["every"]
            if self._is_evaluation_requested or (every and (step == self._total_steps or step % every == 0)):
                return self._evaluate(step, result, self._evaluation["num_chunks"])
        if isinstance(result, Status):
            return Reply(COMPUTE if step < self._total_steps else FINISH)
        self._add(result.shard)
        self._payloads.append(result.payload)
        if result.shard + 1 < self.num_shards:
            return Reply(COMPUTE, result.shard + 1)
        return Reply(UPDATE, payloads=self._payloads)

    def all_gather(self, message: bytes) -> list[bytes]:
        return [message]

    def send_gradient(self, start: int, values: Tensor) -> None:
        raise AssertionError("only a rank asks for parts of the gradient")

    def announce_rows(self, payload: bytes, waits: bool) -> None:
        """Do nothing: no update is undone."""

    def check_step(self, query: JsonObject) -> list[Any]:
        raise AssertionError("only a rank detects spikes")

    def report_loop_exit(self, step: int, status: Status) -> None:
        """Do nothing: there is no checkpoint to save."""

    def _evaluate(self, step: int, result: ShardResult | Status, num_chunks: int) -> Reply:
        if isinstance(result, ShardResult):
            if len(self._payloads) == num_chunks:
                self._last_evaluated_step = step
                return Reply(EVALUATED, metrics=dict(sorted(result.metrics.items())))
            self._payloads.append(result.payload)
        if len(self._payloads) < num_chunks:
            return Reply(EVALUATE, len(self._payloads))
        return Reply(COMBINE, payloads=self._payloads)

    def _add(self, shard: int) -> None:
        """Add a shard's gradient to the binary reduction tree. After the last shard, store the mean."""
        node = (shard, shard + 1)
        total = self._gradient
        while node != (0, self.num_shards):
            parent, sibling = parent_and_sibling(node, self.num_shards)
            if node < sibling:
                self._sums[node] = self._copy(total) if total is self._gradient else total
                return
            if total is not self._gradient:
                self._free_buffers.append(total)
            node = parent
            total = self._sums.pop(sibling).add_(total)
        torch.div(total, self.num_shards, out=self._gradient)
        if total is not self._gradient:
            self._free_buffers.append(total)

    def _copy(self, values: Tensor) -> Tensor:
        return self._free_buffers.pop().copy_(values) if self._free_buffers else values.clone()


def create_host(hello: JsonObject, num_shards: int, num_elements: int, length: int) -> Host:
    """Connect to the rank that started this program, or return an in-process host if there is none."""
    address = launch_plan().socket
    if address:
        if Rank.is_connected:
            raise second_loop_error()
        Rank.is_connected = True
        return Rank(address, hello, length)
    require_ranks(num_shards)
    # Use the same thread count as a rank, because it affects the order of floating-point sums.
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS") or 1))
    return InProcessHost(num_shards, hello["total_steps"], num_elements, length, hello["evaluation"])
