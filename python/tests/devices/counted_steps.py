"""The steps that ``counted_rank.py`` counts. The backward pass only allocates gradients."""

import os
import threading
from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from muster._groups.column import Column
from muster._groups.sums import PartialSums
from muster._reduction import all_reduce
from muster._reduction import group as groups
from muster._reduction.exchange import GroupExchange
from muster._reduction.wire_format import WireFormat
from muster._reduction.worker import Worker
from muster._tensors.host_reads import HostReads
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

GPU = torch.device("cuda", 0)


class Layer(torch.autograd.Function):
    @staticmethod
    def forward(context, value, weight):
        context.weight = weight
        return value.view(())

    @staticmethod
    def backward(context, gradient):
        return gradient, torch.empty_like(context.weight)


class Rank:
    """Rank 0 of a group whose peers do not exist."""

    def __init__(self, sizes, dtype, machines):
        self.named = [("", torch.nn.Parameter(torch.empty(size, dtype=dtype, device=GPU))) for size in sizes]
        self.holdings = [[(rank, rank + 1)] for rank in range(len(machines))]
        self.bucket_starts = []
        create_backend = groups.Group._create_backend
        groups.Group._create_backend = lambda group, _, host: create_backend(group, dist.HashStore(), host)
        groups.open_store = lambda address: SimpleNamespace(add=lambda key, amount: len(machines))
        groups.dist = SimpleNamespace(**{**vars(dist), "PrefixStore": lambda prefix, store: store})
        groups.gather_hosts = lambda store, host, rank, size: machines

    def backward(self):
        value = torch.zeros((), device=GPU)
        for _, parameter in self.named:
            value = Layer.apply(value, parameter)
        value.backward()

    def take_gradients(self):
        gradients = [parameter.grad for _, parameter in self.named]
        for _, parameter in self.named:
            parameter.grad = None
        return gradients

    def record_buckets(self, running):
        if running is not None:
            self.bucket_starts = [start for start, _, has_gradients in running.buckets if has_gradients]


class Replica(Rank):
    """Has all parameters in bfloat16, without master weights."""

    def __init__(self, sizes, num_gpus, gpus_per_machine, is_fast):
        super().__init__(sizes, torch.bfloat16, [str(rank // gpus_per_machine) for rank in range(num_gpus)])
        state = SimpleNamespace(
            dense_parameters=self.named,
            buffers=SimpleNamespace(reduced_shapes=[]),
            device=GPU,
            num_elements=sum(sizes),
            updates_in_half_precision=True,
        )
        agree = all_reduce.agree_on_format

        def agree_with_all(group, sums, factor, mean, device):
            return WireFormat(sums, mean, agree(group, sums, factor, mean, device).factors)

        # No kernel computes, so the outcome of each comparison is given.
        all_reduce.agree_on_format = agree_with_all
        reads = SimpleNamespace(add=lambda tensor, receiver: receiver([0.0] * tensor.numel()), flush=HostReads().flush)
        self._exchange = GroupExchange(state, num_gpus, reads, warnings=None)
        self._exchange.group = groups.Group(GPU, generation=1, rank=0, size=num_gpus, is_fast=is_fast)
        self._exchange.group.connect("", "0")

    def step(self):
        exchange = self._exchange
        area = exchange.begin_shard(0, {"is_first": True, "overlap": self.holdings}, is_one_micro_batch=True)
        with exchange.overlapping(is_first=True, current_factor=lambda: 1.0), area.moving_gradients(is_first=True):
            self.backward()
        area.store(self.take_gradients())
        exchange.end_shard(bytes)
        self.record_buckets(exchange._running)
        exchange.reduce(self.holdings)
        exchange.mean()


class Member(Rank):
    """Has its part of each parameter in float32. Each replica group has a machine."""

    def __init__(self, sizes, num_groups):
        super().__init__(sizes, torch.float32, list(map(str, range(num_groups))))
        reader, self._writer = os.pipe()
        pipe = f"/proc/self/fd/{reader}"
        settings = SimpleNamespace(host="0", is_elastic=False, abort_pipe=pipe, aborted=0)
        state = SimpleNamespace(device=GPU, has_stages=False, parameters=self.named)
        members = SimpleNamespace(gather=lambda purpose, value: [value])
        self._sums = PartialSums(num_groups, [parameter.shape for _, parameter in self.named], GPU)
        self._column = Column(settings, state, members, self._sums, warnings=None, has_ddp=False)
        self._command = {"column": 0, "generation": 1, "index": 0, "holdings": self.holdings, "store": ""}
        gather = groups.Group.all_gather
        # No kernel computes, so every member is said to have a valid mean, and room for an overlap.
        groups.Group.all_gather = lambda group, values: (gather(group, values), torch.tensor([[0.0, 1.0]]))[1]

    def step(self):
        column = self._column
        column.expect(self._command)
        with column.overlapping(0, used=set(range(len(self.named))), totals={}, current_factor=lambda: 1.0):
            self.backward()
        self._sums.add((0, 1), self.take_gradients())
        column.end_shards()
        self.record_buckets(column._running)
        column.reduce(self._command)
        self._sums.clear()


class KernelBytes(TorchDispatchMode):
    """Adds up the bytes that kernels read and write, for the backward pass's streams and for the all-reduce's."""

    def __init__(self, counts):
        super().__init__()
        self._counts = counts

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if not func.is_view and "empty" not in func.name() and func.name() != "aten::record_stream":
            inputs = args[1:] if func is torch.ops.aten.copy_.default else args
            tensors = [value for value in tree_leaves([inputs, result]) if isinstance(value, torch.Tensor)]
            name = "side_bytes" if threading.current_thread().name == "muster-reduce" else "main_bytes"
            self._counts[name] += sum(tensor.nbytes for tensor in tensors)
        return result


@contextmanager
def counting_bytes():
    counts = Counter(main_bytes=0, side_bytes=0, local_bytes=0, remote_bytes=0)
    run_task = Worker._run_task
    exchange = groups.Group.exchange

    def run_counted_task(worker, task, event):
        with KernelBytes(counts):
            run_task(worker, task, event)

    def counted_exchange(group, outputs, inputs):
        for peer, tensor in group._by_peer(inputs).items():
            counts["local_bytes" if group.machines[peer] == group.machines[0] else "remote_bytes"] += tensor.nbytes
        exchange(group, outputs, inputs)

    with (
        mock.patch.object(Worker, "_run_task", run_counted_task),
        mock.patch.object(groups.Group, "exchange", counted_exchange),
        KernelBytes(counts),
    ):
        yield counts
