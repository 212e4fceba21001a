"""Tests of the replacement of DDP's reducer, and of the watch for gathers, on forked gloo processes."""

import unittest
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed.nn
from muster._groups.gathers import watching_gathers
from muster._internals import ddp
from test_files import assert_equal, in_group, mesh_of
from torch import nn
from torch.distributed._functional_collectives import all_gather_tensor
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel


def wrapped(**options):
    torch.manual_seed(0)
    return DistributedDataParallel(
        nn.Sequential(*[nn.Linear(16, 16) for _ in range(5)]), bucket_cap_mb=0.002, **options
    )


def frozen(wrapper):
    ddp.freeze_buckets(wrapper, ddp.reduced_parameters(wrapper))
    return wrapper


def gradients(wrapper):
    wrapper.zero_grad()
    wrapper(torch.randn(4, 16, generator=torch.Generator().manual_seed(dist.get_rank()))).square().mean().backward()
    return torch.cat([parameter.grad.flatten() for parameter in wrapper.parameters()])


class BucketsTest(unittest.TestCase):
    @in_group(3)
    def test_first_pass_has_the_bits_of_later_ones(self):
        stock = wrapped()
        first, *_, later = (gradients(stock) for _ in range(3))
        self.assertFalse(torch.equal(first, later))
        for options in ({}, {"static_graph": True}, {"gradient_as_bucket_view": True}):
            wrapper = frozen(wrapped(**options))
            first, *others = (gradients(wrapper) for _ in range(3))
            assert_equal(others, [first, first])
            torch.testing.assert_close(first, later)

    @in_group(2)
    def test_hook_gets_each_gradient_once_and_the_last_layers_first(self):
        buckets = []

        def hook(_, bucket):
            buckets.append(bucket.parameters())
            return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda done: done.value()[0])

        wrapper = wrapped()
        wrapper.register_comm_hook(None, hook)
        # A program may freeze a wrapped model between its passes.
        frozen(wrapper.requires_grad_(False)).requires_grad_(True)
        gradients(wrapper)
        self.assertGreater(len(buckets), 1)
        self.assertEqual([id(each) for bucket in buckets for each in bucket], [*map(id, wrapper.parameters())][::-1])

    @in_group(2)
    def test_built_in_hook_is_kept(self):
        wrapper = wrapped()
        wrapper._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
        result = gradients(frozen(wrapper))
        assert_equal(result, result.half().float())


class GathersTest(unittest.TestCase):
    @in_group(2)
    def test_gathers_of_the_program_are_told_from_those_of_fsdp(self):
        def is_noticed(gather):
            model = fully_shard(nn.Linear(2, 2), mesh=mesh_of(2))
            with watching_gathers(data_size=2, on_gather=(on_gather := mock.Mock())):
                gather(model(torch.ones(1, 2))).square().sum().backward()
            return on_gather.called

        self.assertFalse(is_noticed(lambda keys: keys))
        self.assertTrue(is_noticed(lambda keys: torch.cat(dist.nn.all_gather(keys))))
        self.assertTrue(is_noticed(lambda keys: all_gather_tensor(keys, 0, mesh_of(2))))
