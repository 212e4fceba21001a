"""The private ``torch.distributed`` group of a job's programs: NCCL for tensors on GPUs, and gloo for those on CPUs.

A group lasts for one generation, which is one set of ranks. Its operations have no time limit of their own, because
PyTorch ends the process if one expires. The rank detects failures instead, and aborts the group. So does an error
that the backend reports.
"""

import atexit
import os
import re
import struct
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from muster._host.files import accessible_path
from muster._internals import distributed
from muster._reduction import nccl
from muster._reduction.gloo import Waiter
from muster._reduction.nccl_machine import MachineCommunicators
from muster._reduction.schedule import Stage, plan_stages, slice_owners

_NO_TIMEOUT = timedelta(days=365)
# The store is listening before any program learns its address, but a thousand programs may arrive at once.
_STORE_TIMEOUT = timedelta(seconds=30)
_CONNECT_TIMEOUT = nccl.CONNECT_TIMEOUT

# Programs whose messages differ must not form a group, so each counts itself under the key of its protocol.
_PROTOCOL_KEY = "protocol/3"
# For shorter messages, waiting in turns would only add latency.
_MIN_ELEMENTS_IN_TURNS = 1 << 13
_DATA_TAG = 0
_UNUSED_TAG = 1
_GENERATION = struct.Struct("<Q")


class GroupError(Exception):
    """The process group has failed or was aborted. The training state is not affected."""


class StuckError(Exception):
    """An abort has not ended a call to NCCL. The training state is not affected, but no other group can be used."""


def backend_problem(device: torch.device) -> str | None:
    """Return the reason why this build of PyTorch cannot form a group for tensors on ``device``, if there is one."""
    name = "Gloo" if device.type == "cpu" else "NCCL"
    backend = getattr(dist, f"ProcessGroup{name}", None)
    if backend is None:
        return f"this build of PyTorch has no {name} backend"
    if name == "NCCL" and not hasattr(backend, "abort"):
        return f"PyTorch {torch.__version__} cannot abort NCCL operations; upgrade it"
    return None


class Group:
    """A process group. Any thread may abort it, but only one at a time may run its operations."""

    def __init__(
        self,
        device: torch.device,
        generation: int,
        rank: int,
        size: int,
        needs_all_peers: bool = False,
        is_fast: bool = False,
        bucket_size: int = 1,
    ) -> None:
        """With ``is_fast``, buckets of ``bucket_size`` take the backend's own all-reduce instead of the ``schedule``.

        Unless it ``needs_all_peers``, the group may exchange data only with the peers of that schedule. NCCL would
        connect to any other within a later call, which nothing can interrupt if the peer has failed.
        """
        self.is_fast = is_fast
        self._bucket_size = bucket_size
        self._needs_all_peers = needs_all_peers
        # The time limit of `exchange` over gloo.
        self.timeout = _NO_TIMEOUT
        self.generation = generation
        self.rank = rank
        self.size = size
        # The address of each rank's machine, once the group is connected.
        self.machines = [""] * size
        self._device = device
        self._is_gloo = device.type == "cpu"
        self._backend: Any = None
        # Created together with a gloo backend.
        self._waiter: Waiter | None = None
        # The reason for the abort.
        self._failure: str | None = None
        self._lock = threading.Lock()
        self._is_settled = threading.Event()

    def connect(self, store: str, host: str, prefix: str = "", num_values: int = 1) -> None:
        """Form the group through the key-value store at ``store``, and exchange ``num_values`` with its peers.

        ``host`` is this machine's address. Groups that share a store need different values of ``prefix``.
        """
        if self.size > 1:
            if not self._is_gloo:
                nccl.set_variables()
            # Nothing can interrupt a backend's constructor, so it runs in a thread that can be abandoned.
            arguments = store, host, prefix, num_values
            threading.Thread(target=self._open, args=arguments, name="muster-connect", daemon=True).start()
            if not self._is_settled.wait(_CONNECT_TIMEOUT.total_seconds()):
                self.abort(f"the ranks did not connect within {_CONNECT_TIMEOUT.seconds} s")
        self.check()

    def exchange(self, outputs: Sequence[Tensor | None], inputs: Sequence[Tensor | None]) -> None:
        """Send ``inputs[r]`` to rank ``r``, and receive ``outputs[r]`` from it. This rank's own entries are ignored.

        Empty tensors are not transferred. With NCCL, a call only queues the transfers on the current stream.
        """
        if self.size == 1:
            return
        receives = self._by_peer(outputs)
        sends = self._by_peer(inputs)
        with self._operation():
            if self._is_gloo:
                self._exchange_over_gloo(receives, sends)
            else:
                self._backend.transfer(receives, sends)

    def all_gather(self, values: Tensor) -> Tensor:
        """Return a matrix with the short vector of each rank."""
        rows = values.repeat(self.size, 1)
        for stage in reversed(self._stages):
            self._pass_on(rows, stage)
        return rows[self._slice_of_each_rank]

    def confirm(self) -> None:
        """Wait for the operations on the current stream, and raise an error unless they were valid on all ranks.

        An aborted peer can hand over invalid data, and this rank's own abort may come later. So a rank sends each of
        these messages only once it has found its earlier operations intact. Their content is not used.
        """
        rows = torch.zeros(self.size, 1, device=self._device)
        for stage in reversed(self._stages):
            self.synchronize()
            self._pass_on(rows, stage)
        self.synchronize()

    def all_reduce(self, tensor: Tensor) -> None:
        """Sum a tensor over all ranks in place, in an order that the backend chooses."""
        if self.size > 1:
            options = dist.AllreduceOptions()
            options.timeout = _NO_TIMEOUT
            with self._operation():
                if self._is_gloo:
                    # After an abort, gloo's own thread may still add what it has received.
                    total = tensor.clone()
                    self._wait([self._backend.allreduce([total], options)])
                    tensor.copy_(total)
                else:
                    self._backend.run("allreduce", [tensor], options)

    def synchronize(self) -> None:
        """Wait for the operations on the current stream, and raise an error if they were aborted."""
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
        self.check()

    def check(self) -> None:
        """Raise an error if the group was aborted. NCCL's operations then end without one, and leave invalid data."""
        if self._failure is not None:
            raise GroupError(self._failure)

    def check_abort(self) -> None:
        """Raise an error if an operation will not end, although the group was aborted."""
        if not self._is_gloo and self._backend is not None and self._backend.is_stuck():
            raise StuckError(f"{self._failure}, and an NCCL call did not return")

    def abort(self, reason: str = "it was aborted") -> None:
        """End all current and future operations, without waiting for NCCL. The first reason is kept."""
        with self._lock:
            is_first = self._failure is None
            self._failure = self._failure or reason
            if is_first and self._backend is not None:
                self._abort_backend(self._backend)
        self._is_settled.set()

    @cached_property
    def _stages(self) -> list[Stage]:
        return plan_stages([[(rank, rank + 1)] for rank in range(self.size)], self.machines, self.rank)

    @cached_property
    def _slice_of_each_rank(self) -> Tensor:
        return torch.tensor(slice_owners(self.machines), device="cpu").argsort().to(self._device)

    def _pass_on(self, rows: Tensor, stage: Stage) -> None:
        """Exchange the rows of a matrix as a stage does the slices of a mean."""
        outputs = {peer: rows[slices.start : slices.stop] for peer, slices in stage.targets.items()}
        inputs = dict.fromkeys(stage.sources, rows[stage.own.start : stage.own.stop])
        self.exchange(by_rank(outputs, self.size), by_rank(inputs, self.size))

    def _exchange_over_gloo(self, receives: dict[int, Tensor], sends: dict[int, Tensor]) -> None:
        """Exchange with one machine at a time. Simultaneous transfers would leave some links idle at the end."""
        works: list[dist.Work] = []
        is_link_busy = False
        for distance in range(1, self.size):
            source = (self.rank - distance) % self.size
            target = (self.rank + distance) % self.size
            if self._needs_turn(source, receives) or self._needs_turn(target, sends):
                if is_link_busy:
                    self._wait(works)
                    works = []
                is_link_busy = True
            if source in receives:
                works.append(self._backend.recv([receives[source]], source, _DATA_TAG))
            if target in sends:
                works.append(self._backend.send([sends[target]], target, _DATA_TAG))
        self._wait(works)

    def _needs_turn(self, peer: int, tensors: dict[int, Tensor]) -> bool:
        is_remote = self.machines[peer] != self.machines[self.rank]
        return is_remote and peer in tensors and tensors[peer].numel() >= _MIN_ELEMENTS_IN_TURNS

    def _wait(self, works: Sequence["dist.Work"]) -> None:
        # An abandoned call also keeps the backend alive, whose destructor would wait for the transfer.
        def wait() -> None:
            for work in works:
                work.wait(self.timeout)

        assert self._waiter is not None
        if works:
            self._waiter.run(wait)

    def _by_peer(self, tensors: Sequence[Tensor | None]) -> dict[int, Tensor]:
        """Return the tensors that have elements and belong to another rank."""
        return {
            peer: tensor
            for peer, tensor in enumerate(tensors)
            if tensor is not None and peer != self.rank and tensor.numel()
        }

    def _abort_backend(self, backend: Any) -> None:
        if not self._is_gloo:
            backend.abort()
            return
        # Gloo's own `abort` does not interrupt a wait for a silent peer. A receive that times out closes all
        # connections. One on a connection that has already failed does not, so every peer is tried.
        for peer in set(range(self.size)) - {self.rank}:
            with suppress(RuntimeError):
                backend.recv([torch.empty(1)], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))
        assert self._waiter is not None
        self._waiter.close()

    @contextmanager
    def _operation(self) -> Iterator[None]:
        self.check()
        try:
            yield
        except (RuntimeError, ValueError) as error:
            # Gloo's messages start with a source location.
            message = re.sub(r"^\[.*?\] ", "", str(error).strip())
            self.abort(message.partition("\n")[0] or type(error).__name__)
            self.check()

    def _open(self, address: str, host: str, prefix: str, num_values: int) -> None:
        with suppress(GroupError), self._operation():
            store = open_store(address)
            if prefix:
                store = dist.PrefixStore(prefix, store)
            store.add(_PROTOCOL_KEY, 1)
            self.machines = gather_hosts(store, host, self.rank, self.size)
            if store.add(_PROTOCOL_KEY, 0) < self.size:
                raise RuntimeError("the machines have different versions of the muster package; install the same one")
            self._register(self._create_backend(store, host))
            # If this thread is abandoned, the default stream must not be left waiting for a peer.
            is_cuda = self._device.type == "cuda"
            with torch.cuda.stream(torch.cuda.Stream(self._device)) if is_cuda else nullcontext():
                self._reach_peers(num_values)
        self._is_settled.set()

    def _reach_peers(self, num_values: int) -> None:
        """Use each link once, which is when NCCL connects it."""
        peers: Collection[int] = {peer for stage in self._stages for peer in (*stage.targets, *stage.sources)}
        if self._needs_all_peers:
            peers = range(self.size)
        elif self.is_fast:
            peers = ()
        rows = torch.zeros(1 + len(peers), num_values, device=self._device)
        sent, *received = rows.unbind()
        outputs = dict(zip(peers, received, strict=True))
        self.exchange(by_rank(outputs, self.size), by_rank(dict.fromkeys(peers, sent), self.size))
        if self.is_fast:
            # NCCL chooses an algorithm by the size, and connects each separately.
            for length in (1, self._bucket_size):
                self.all_reduce(torch.zeros(length, dtype=torch.float32, device=self._device))
        self.synchronize()

    def _register(self, backend: Any) -> None:
        """Make :meth:`abort` reach ``backend``, even if it has already been called."""
        with self._lock:
            self._backend = backend
            if self._is_gloo:
                self._waiter = Waiter()
            if self._failure is not None:
                self._abort_backend(backend)

    def _create_backend(self, store: "dist.Store", host: str) -> Any:
        if self._is_gloo:
            gloo: Any = dist.ProcessGroupGloo
            interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
            device = gloo.create_device(interface=interface) if interface else gloo.create_device(host)
            options = distributed.gloo_options(device, _CONNECT_TIMEOUT)
            return gloo(store, self.rank, self.size, options)
        create = partial(nccl.Communicator, self._device, timeout=_NO_TIMEOUT, on_error=self.abort)
        if self.is_fast and not self._needs_all_peers:
            # NCCL's own all-reduce has few peers, and so can afford all channels.
            return create(store, self.rank, self.size, max_channels=None)
        communicator = create(store, self.rank, self.size)
        neighbors = [peer for peer, machine in enumerate(self.machines) if machine == host]
        if len(neighbors) in (1, self.size):
            return communicator
        try:
            within = create(dist.PrefixStore(f"machine/{host}", store), neighbors.index(self.rank), len(neighbors))
        except (RuntimeError, ValueError):
            communicator.abort()
            raise
        return MachineCommunicators(within, communicator, neighbors)


def by_rank(tensors: Mapping[int, Tensor], num_ranks: int) -> list[Tensor | None]:
    """Return an argument for :meth:`Group.exchange`."""
    result: list[Tensor | None] = [None] * num_ranks
    for rank, tensor in tensors.items():
        result[rank] = tensor
    return result


def open_store(address: str) -> "dist.Store":
    """Connect to the rank's key-value store."""
    name, _, port = address.rpartition(":")
    store = dist.TCPStore(name.strip("[]"), int(port), is_master=False, timeout=_STORE_TIMEOUT)
    # The rank's store recognizes the protocol of PyTorch 1 by this request.
    store.add("clients", 1)
    store.set_timeout(_CONNECT_TIMEOUT)
    return store


def gather_hosts(store: "dist.Store", host: str, rank: int, size: int) -> list[str]:
    """Publish this rank's address, and return those of all ranks."""
    keys = [f"host/{peer}" for peer in range(size)]
    store.set(keys[rank], host)
    # PyTorch 1 needs one request per key.
    values = store.multi_get(keys) if hasattr(store, "multi_get") else map(store.get, keys)
    return [value.decode() for value in values]


class Abortable(Protocol):
    """A group, or an operation that forms groups."""

    generation: int

    def abort(self) -> None: ...


class AbortListener:
    """A thread that aborts groups on the rank's request. The main thread may be blocked in an operation."""

    def __init__(self, pipe: str, aborted: int) -> None:
        """The rank writes generations to ``pipe``. It has already aborted those up to ``aborted``."""
        self._aborted = aborted
        self._pid = os.getpid()
        self._group: Abortable | None = None
        with accessible_path(pipe) as path:
            descriptor = os.open(path, os.O_RDONLY)
        threading.Thread(target=self._listen, args=(descriptor,), name="muster-abort", daemon=True).start()
        # These run in reverse order.
        atexit.register(nccl.wait_for_aborts)
        atexit.register(self.release)

    def watch(self, group: Abortable) -> None:
        """Abort the previous group, and watch ``group`` instead."""
        self.release()
        self._group = group
        if group.generation <= self._aborted:
            group.abort()

    def release(self) -> None:
        """Abort the current group. A process cannot exit while NCCL waits for a peer."""
        if self._group is not None and os.getpid() == self._pid:
            self._group.abort()

    def _listen(self, descriptor: int) -> None:
        while message := os.read(descriptor, _GENERATION.size):
            (self._aborted,) = _GENERATION.unpack(message)
            if (group := self._group) is not None and group.generation <= self._aborted:
                group.abort()
        # The rank has exited.
        self.release()
