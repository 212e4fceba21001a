"""Notices an all-gather in the inner loop, as of a contrastive loss or ``SyncBatchNorm``. It spans only one shard."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor
from torch.distributed import ProcessGroup

from muster._checks.loss_graph import walk
from muster._internals import distributed, frames, pytorch

# These gather the parts of a sharded tensor, and not the samples of other members.
_SHARDING_PACKAGES = ("torch.distributed.fsdp.", "torch.distributed.tensor.")


@contextmanager
def watching_gathers(data_size: int, on_gather: Callable[[], None]) -> Iterator[None]:
    """Return a context that calls ``on_gather`` if the program gathers among ``data_size`` members."""

    def watched(original: Callable[..., object]) -> Callable[..., object]:
        def method(group: ProcessGroup, *args: Any, **kwargs: Any) -> object:
            is_sharding = any(module.startswith(_SHARDING_PACKAGES) for module in frames.calling_modules())
            if group.size() == data_size and not is_sharding:
                on_gather()
            return original(group, *args, **kwargs)

        return method

    original_backward = pytorch.BACKWARD.current()

    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        # A functional collective calls no Python method of its group.
        nodes = walk(tensors.grad_fn) if isinstance(tensors, Tensor) and tensors.grad_fn is not None else ()
        if any(distributed.FUNCTIONAL_GATHER in node.name() for node in nodes):
            on_gather()
        original_backward(tensors, *args, **kwargs)

    with ExitStack() as patches:
        patches.enter_context(pytorch.BACKWARD.installed(backward))
        for name, patch in distributed.collective_patches().items():
            if name in distributed.GATHERS:
                patches.enter_context(patch.installed(watched(patch.current())))
        yield
