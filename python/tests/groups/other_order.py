"""A stand-in for GPUs that are connected in another way."""

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode

c10d = torch.ops.c10d


class OtherOrder(TorchDispatchMode):
    """Passes each term of a reduction over the default group to the next rank first, which changes their order."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if DTensor in types:
            return NotImplemented
        args = list(args)
        if func in (c10d.allreduce_.default, c10d.reduce_.default):
            args[0][0].copy_(_from_neighbor(args[0][0]))
        elif func is c10d._reduce_scatter_base_.default:
            args[1] = _from_neighbor(args[1])
        elif func is torch.ops._c10d_functional.all_reduce.default:
            args[0] = _from_neighbor(args[0])
        return func(*args, **(kwargs or {}))


def _from_neighbor(term):
    terms = [torch.empty_like(term) for _ in range(dist.get_world_size())]
    dist.all_gather(terms, term)
    return terms[dist.get_rank() - 1]
