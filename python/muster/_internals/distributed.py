"""The private names and patches of process groups. All are verified on use, because a build may lack a backend."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor

from muster._internals.library import Patch
from muster._internals.pytorch import TORCH

# The methods behind the functions of `torch.distributed`, which a script may have imported by name.
REDUCTIONS = ("allreduce", "allreduce_coalesced", "reduce")
GATHERS = ("allgather", "allgather_coalesced", "all_gather_single", "_allgather_base", "gather")
# The part of an autograd node's name that marks a functional all-gather.
FUNCTIONAL_GATHER = "c10d_functional_all_gather"


def collective_patches() -> dict[str, Patch]:
    """Return the patch for each of the reductions and gathers that this version of PyTorch has."""
    names = (name for name in (*REDUCTIONS, *GATHERS) if name in vars(dist.ProcessGroup))
    return {name: TORCH.patch(name, of=dist.ProcessGroup) for name in names}


def all_reduce_patch() -> Patch:
    """Return the patch for the method behind ``dist.all_reduce``."""
    return TORCH.patch("allreduce", of=dist.ProcessGroup)


def group_creation_patch() -> Patch:
    """Return the patch for the function that creates every process group."""
    return TORCH.patch("_new_process_group_helper", of=dist.distributed_c10d)


def default_store() -> "dist.Store":
    """Return the store of the default process group."""
    return TORCH.get(dist.distributed_c10d, "_get_default_store")()


def gloo_options(device: object, timeout: timedelta) -> object:
    """Return the options of a gloo group on one network device."""
    options = TORCH.get(dist.ProcessGroupGloo, "_Options")()
    TORCH.require(type(options), "_devices")
    options._devices = [device]
    set_timeout(options, timeout)
    return options


def transfer_together(backend: Any, receives: Mapping[int, Tensor], sends: Mapping[int, Tensor]) -> "dist.Work":
    """Start transfers with several peers as one NCCL group, as ``batch_isend_irecv`` does for a public group."""
    TORCH.get(backend, "_start_coalescing")()
    try:
        for call, tensors in ((backend.recv, receives), (backend.send, sends)):
            for peer, tensor in tensors.items():
                call([tensor], peer, 0)
    finally:
        work: dist.Work = TORCH.get(backend, "_end_coalescing")()
    return work


def set_timeout(options: Any, timeout: timedelta) -> None:
    """Set the timeout in the options of any backend."""
    try:
        options._timeout = timeout
    except AttributeError as error:
        raise TORCH.missing(options, "_timeout") from error
