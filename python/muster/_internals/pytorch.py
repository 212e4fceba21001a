"""PyTorch's private names and patches: tensors, modules, autograd, optimizers and data loaders."""

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from operator import attrgetter, methodcaller
from types import CodeType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from muster._internals.library import Field, Library, Patch

TORCH = Library("torch")

# Each step reads these for every tensor or module, so they avoid the cost of a Python call.
TORCH.require(Tensor, "_version")
TORCH.require(nn.Module(), "_parameters", "_buffers", "_modules", "_non_persistent_buffers_set")
tensor_version: Callable[[Tensor], int] = attrgetter("_version")
own_parameters: Callable[[nn.Module], dict[str, nn.Parameter | None]] = attrgetter("_parameters")
own_buffers: Callable[[nn.Module], dict[str, Tensor | None]] = attrgetter("_buffers")
own_submodules: Callable[[nn.Module], dict[str, nn.Module | None]] = attrgetter("_modules")
non_persistent_buffers: Callable[[nn.Module], set[str]] = attrgetter("_non_persistent_buffers_set")
TORCH.require(nn.Module(), "_forward_pre_hooks", "_forward_hooks", "_backward_hooks")
forward_pre_hooks: Callable[[nn.Module], dict[int, object]] = attrgetter("_forward_pre_hooks")
forward_hooks: Callable[[nn.Module], dict[int, object]] = attrgetter("_forward_hooks")

# The public methods refuse a sparse tensor that has several entries for one index.
TORCH.require(Tensor, "_indices", "_values")
sparse_indices: Callable[[Tensor], Tensor] = methodcaller("_indices")
sparse_values: Callable[[Tensor], Tensor] = methodcaller("_values")

BatchNorm: type[nn.Module] = TORCH.find("torch.nn.modules.batchnorm", "_BatchNorm")
# The base of batch and instance normalization.
NormBase: type[nn.Module] = TORCH.find("torch.nn.modules.batchnorm", "_NormBase")

# The parts that `torch.compile` and activation checkpointing insert into a parameter's name.
COMPILED_PREFIX = "_orig_mod."
CHECKPOINTED_PREFIX = "_checkpoint_wrapped_module."

# The public `to_local` goes through autograd, and `get_scale` waits for the device.
local_tensor: Field[Tensor] = TORCH.field("_local_tensor")
loss_scale: Field[Tensor] = TORCH.field("_scale")
gradient_hooks: Field[dict[int, object] | None] = TORCH.field("_backward_hooks")
accumulation_hooks: Field[dict[int, object] | None] = TORCH.field("_post_accumulate_grad_hooks")

# Only some optimizers and schedulers have these.
step_pre_hooks: Field[dict[int, object]] = TORCH.field("_optimizer_step_pre_hooks")
step_post_hooks: Field[dict[int, object]] = TORCH.field("_optimizer_step_post_hooks")
last_rates: Field[list[float]] = TORCH.field("_last_lr")
closed_form: Field[Callable[[], list[float]]] = TORCH.field("_get_closed_form_lr")
inner_schedulers: Field[list[object]] = TORCH.field("_schedulers")

BACKWARD = TORCH.patch("backward", of=torch.autograd)
FROM_NUMPY = [TORCH.patch(name, of=torch) for name in ("from_numpy", "tensor", "as_tensor")]
MULTINOMIAL = TORCH.patch("multinomial", of=torch)

# The functions that create a loader's iterator, and the object with which that reads a batch.
LOADER_ITERATOR = TORCH.patch("_get_iterator", of=DataLoader)
LOADER_FETCHER = TORCH.patch("create_fetcher", of=TORCH.find("torch.utils.data.dataloader", "_DatasetKind"))
# The attributes that iterating over a plain loader assigns.
LOADER_CACHES = ("_iterator", "_IterableDataset_len_called")

# The number of batches that a loader's iterator has yielded.
num_yielded: Field[int] = TORCH.field("_num_yielded")

# `muster check` turns off these sources of differences between shards.
DROPOUTS = [
    TORCH.patch(name, of=nn.functional)
    for name in ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
    if hasattr(nn.functional, name)
]
NOISES = [TORCH.patch(name, of=torch) for name in ("rand", "randn", "rand_like", "randn_like")]
BERNOULLI = TORCH.patch("bernoulli_", of=Tensor)
BATCH_NORM = TORCH.patch("batch_norm", of=nn.functional)
ATTENTION: Patch | None = None
if hasattr(nn.functional, "scaled_dot_product_attention"):
    ATTENTION = TORCH.patch("scaled_dot_product_attention", of=nn.functional)


def has_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether a hook runs before or after the optimizer's step."""
    return bool(step_pre_hooks.get(optimizer, {}) or step_post_hooks.get(optimizer, {}))


def backward_hooks(module: nn.Module) -> list[object]:
    """Return the hooks of a module and of its own parameters that run in the backward pass."""
    # PyTorch 1 has neither pre-hooks nor accumulation hooks.
    registries = [getattr(module, "_backward_pre_hooks", None), module._backward_hooks]
    for parameter in own_parameters(module).values():
        if type(parameter) is nn.Parameter:
            registries += [gradient_hooks(parameter), accumulation_hooks.get(parameter, None)]
    return [hook for registry in registries if registry for hook in registry.values()]


def mark_unwritten(tensor: Tensor) -> bool:
    """Make :func:`is_unwritten` true until any code takes write access to a tensor's memory. Returns whether it can.

    The memory becomes copy-on-write. It has no other owner, so a write neither copies nor moves it.
    """
    # PyTorch 2.3 has added these names. NumPy may have kept the address of a storage that is not resizable.
    if not (hasattr(torch._C, "_is_cow_tensor") and tensor.untyped_storage().resizable()):
        return False
    try:
        torch._lazy_clone(tensor.detach())
    except RuntimeError:
        return False
    return True


def is_unwritten(tensor: Tensor) -> bool:
    """Return whether a tensor still has the mark of :func:`mark_unwritten`."""
    return bool(TORCH.get(torch._C, "_is_cow_tensor")(tensor))


def is_only_owner(tensor: Tensor) -> bool:
    """Return whether no other tensor or array can refer to a tensor's memory."""
    return _is_only_view(tensor) and tensor.untyped_storage().resizable()


def has_foreign_memory(tensor: Tensor) -> bool:
    """Return whether a tensor is the only one in memory that PyTorch shares with NumPy, a file or another process."""
    return _is_only_view(tensor) and not tensor.untyped_storage().resizable()


def _is_only_view(tensor: Tensor) -> bool:
    # PyTorch 2.1 has added this name.
    if not hasattr(torch._C, "_storage_Use_Count"):
        return False
    storage = tensor.untyped_storage()
    # The other use is `storage`.
    return torch._C._storage_Use_Count(storage._cdata) == 2


def will_execute(node: object) -> bool:
    """Return whether the current backward pass reaches an autograd node."""
    return bool(TORCH.get(torch._C, "_will_engine_execute_node")(node))


def saved_for_backward(node: object, name: str) -> Any:
    """Return a value that an autograd node has saved, or None if it is not at hand."""
    # Reading a checkpointed tensor would repeat its forward pass.
    if getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", None):
        return None
    return getattr(node, f"_saved_{name}", None)


def recompilation_reasons() -> Mapping[CodeType, Sequence[object]]:
    """Return the failed guards of each function that ``torch.compile`` has compiled again."""
    # Importing the compiler takes seconds. Only a warning needs this name, so its absence is not an error.
    return getattr(sys.modules.get("torch._dynamo.utils"), "guard_failures", {})


def has_compiled() -> bool:
    """Return whether ``torch.compile`` has compiled any code in this process."""
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    return bool(counters.get("frames") or counters.get("stats"))


# PyTorch 2.3 has added this name.
is_compiling: Callable[[], bool] = getattr(getattr(torch, "compiler", None), "is_compiling", lambda: False)
# A context in which operators do not call a subclass's `__torch_function__`. PyTorch 1 has only the second name.
ignoring_subclasses: Callable[[], AbstractContextManager[None]] = getattr(
    torch._C, "DisableTorchFunctionSubclass", None
) or TORCH.get(torch._C, "DisableTorchFunction")


def gpu_uuids_of_machine() -> list[str]:
    """Return the UUIDs that NVML reports, whatever ``CUDA_VISIBLE_DEVICES`` hides."""
    return TORCH.get(torch.cuda, "_raw_device_uuid_nvml")() or []


def create_worker_info(dataset: object, number: int, num_workers: int) -> object:
    """Return the description of a data loader's worker."""
    create = TORCH.find("torch.utils.data._utils.worker", "WorkerInfo")
    return create(id=number, num_workers=num_workers, seed=0, dataset=dataset)


def set_worker_info(info: object) -> None:
    """Set the result of ``get_worker_info()``."""
    if info is not torch.utils.data.get_worker_info():
        worker = TORCH.find("torch.utils.data._utils", "worker")
        TORCH.patch("_worker_info", of=worker).install(info)


def replaces_iterator(loader: Any) -> bool:
    """Return whether a ``DataLoader`` creates its iterators with another method than PyTorch's."""
    return getattr(loader._get_iterator, "__func__", None) is not LOADER_ITERATOR.current()


def is_loader_iterator(value: object) -> bool:
    """Return whether a value is one of PyTorch's iterators over a ``DataLoader``."""
    return issubclass(type(value), TORCH.find("torch.utils.data.dataloader", "_BaseDataLoaderIter"))


def forget_workers(loader: Any) -> None:
    """Make a loader start new workers for its next iteration, even if they are persistent."""
    loader._iterator = None


def replaced_fetcher(loader: Any) -> Callable[[list[Any]], Any] | None:
    """Return the function that reads a batch, if a library has replaced PyTorch's, as Axolotl does for packing."""
    fetcher = getattr(sys.modules.get("torch.utils.data._utils.fetch"), "_MapDatasetFetcher", None)
    if fetcher is None or fetcher.__module__.startswith("torch."):
        return None
    return fetcher(loader.dataset, auto_collation=True, collate_fn=loader.collate_fn, drop_last=False).fetch
