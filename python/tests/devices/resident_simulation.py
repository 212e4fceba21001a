"""Runs a loop in one process with the gradient exchange of a resident state, and counts its memory on the device."""

import gc
from contextlib import contextmanager
from unittest import mock

import muster
import torch
from launch_plans import planned
from muster._loop.host import HostBackend
from muster._reduction import all_reduce, overlap
from muster._reduction.exchange import GroupExchange
from muster._reduction.group import Group
from torch import nn

WIDTH = 256


class IdlePeer(Group):
    """A group whose second rank has no shards. It only divides its half of each bucket, and sends that back."""

    def __init__(self, device, num_shards):
        super().__init__(device, generation=0, rank=0, size=2)
        self._divisor = torch.tensor(float(num_shards))

    def all_gather(self, values):
        return torch.stack([values, torch.zeros_like(values)])

    def exchange(self, outputs, inputs):
        if outputs[1] is None:
            self._received = inputs[1].to("cpu", copy=True)
        else:
            outputs[1].copy_(self._received / self._divisor)


class IdleNodes(list):
    """The nodes of that rank. A real one without shards would prevent the overlap."""

    def __bool__(self):
        return True


class LocalExchange(GroupExchange):
    """Gives itself the plans and the commands that a rank would send."""

    def __init__(self, backend):
        context = backend._context
        super().__init__(context.state, backend.host.num_shards, context.reads, context.warnings)
        self.group = IdlePeer(context.state.device, self._num_shards)
        self._holdings = [[(0, self._num_shards)], IdleNodes()]

    def begin_shard(self, shard, _, is_one_micro_batch):
        plan = {"is_first": shard == 0, "overlap": self._holdings if shard + 1 == self._num_shards else None}
        return super().begin_shard(shard, plan, is_one_micro_batch)

    def end_shard(self, encode):
        super().end_shard(encode)
        self._reads.flush()
        return encode()

    def mean(self):
        self.reduce(self._holdings)
        return super().mean()


@contextmanager
def reducing_on_device():
    with (
        mock.patch.object(HostBackend, "_create_exchange", lambda backend: LocalExchange(backend)),
        mock.patch.object(all_reduce, "_BUCKET_SIZE", WIDTH * WIDTH),
        # A checksum shrinks in proportion to its bucket.
        mock.patch.object(overlap, "_NUM_COLUMNS", 5),
    ):
        yield


@contextmanager
def without_master_weights(allowed=()):
    with planned(has_master_weights=False, allowed=allowed):
        yield


def peak_bytes(program):
    """Return the most bytes that ``program`` has allocated on the GPU at once."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    program()
    return torch.cuda.max_memory_allocated() - before


def bytes_per_parameter(dtype, num_shards, num_micro_batches, **adamw_options):
    """Return the growth of the peak with the depth of a model, which leaves out buffers of a fixed size."""

    def train(depth):
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype) for _ in range(depth))).cuda()
        optimizer = torch.optim.AdamW(model.parameters(), **adamw_options)
        data = torch.rand(num_shards * num_micro_batches, WIDTH, dtype=dtype)
        run = muster.Run(model, optimizer, shards=num_shards, deterministic=False)
        for step in run.steps(data, len(data), count=3, micro_batch_size=1):
            for batch in step:
                model(batch.cuda()).mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

    with reducing_on_device():
        return (peak_bytes(lambda: train(depth=10)) - peak_bytes(lambda: train(depth=6))) / (4 * WIDTH * WIDTH)
