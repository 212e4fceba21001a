"""Replaces the CUDA kernels of PyTorch's dispatcher. Each runs the CPU kernel on the same memory."""

import ctypes
import math
import os
import re
import warnings
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from . import accesses, cuda_only, library

_CPU = torch.device("cpu")
_MAX_COMPUTED_BYTES = float(os.environ.get("STANDIN_MAX_COMPUTED_BYTES", math.inf))

# These kernels touch no values, or only copy bytes.
_KEPT = re.compile(
    r"empty|resize_|set_|is_set_to|record_stream|_local_scalar_dense|_fused_sdp_choice|_efficientzero|_use_"
)
# The real kernels of these run first. They check their arguments, and refuse to run under deterministic algorithms.
_CHECKED = re.compile(r"pool.d_backward|nll_loss2d|upsample.*backward|grid_sampler|^histc|_fused_adam|pad.d_backward")
# The real kernels of these wait for the device, because the host needs a value or a size.
_WAITING = re.compile(r"equal$|nonzero$|masked_select|_?unique|bincount|repeat_interleave")
# These accept tensors on the CPU among those on a GPU. The state of a paged optimizer is such a tensor.
_MIXING = re.compile(r"copy_|_?index(_put\w*)?$|_foreach_copy|_ctc|optimizer_update")
# The kernels for sparse tensors that compute on the device themselves. The others call dense operators.
_SPARSE = re.compile(r"_coalesce$|(add|sub|mul|addmm|mm)_?(\.|$)|sparse_mask")
# PyTorch converts a number that is passed to these to a tensor. Other operators need an explicit one.
_ARITHMETIC = re.compile(r"(add|sub|mul|div)_?$")
# These can have small arguments and a large result, as in a LoRA layer.
_PRODUCTS = ("mm", "addmm", "bmm")

_num_pending_operations = ctypes.c_long.in_dll(library.load(), "standin_num_pending_operations")
# A library's kernels are removed when it is collected.
_libraries: list[torch.library.Library] = []


def replace_kernels(namespace: str, extra: Sequence[str] = ()) -> None:
    """Replace all CUDA kernels of a namespace, and give one to each operator in ``extra``."""
    _libraries.append(torch.library.Library(namespace, "IMPL"))
    kernels = [(name, "CUDA") for name in dict.fromkeys([*_registered(namespace, "CUDA"), *extra])]
    kernels += [(name, "SparseCUDA") for name in filter(_SPARSE.match, _registered(namespace, "SparseCUDA"))]
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
        for name, key in kernels:
            if not _KEPT.match(name) and not _returns_view(namespace, name):
                # The public method takes ten times as long, which every process would spend.
                registry: Any = _libraries[-1].m
                registry.impl(name, key, _Kernel(namespace, name, key), True)


def on_host(tensor: Tensor) -> Tensor:
    """Return a CPU tensor that shares the memory of a ``cuda`` tensor."""
    if tensor.is_sparse:
        return _convert_sparse(tensor, on_host)
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=_CPU)
    storage = tensor.untyped_storage()
    alias = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), _CPU, storage.nbytes())
    empty = torch.empty(0, dtype=tensor.dtype, device=_CPU)
    return empty.set_(alias, tensor.storage_offset(), tensor.shape, tensor.stride())


def _registered(namespace: str, key: str) -> list[str]:
    registered = (name.partition("::") for name in torch._C._dispatch_get_registrations_for_dispatch_key(key))
    return [name for own_namespace, _, name in registered if own_namespace == namespace]


def _convert_sparse(tensor: Tensor, convert: Callable[[Tensor], Tensor]) -> Tensor:
    indices, values = map(convert, (tensor._indices(), tensor._values()))
    is_coalesced = tensor.is_coalesced()
    return torch.sparse_coo_tensor(indices, values, tensor.shape, check_invariants=False, is_coalesced=is_coalesced)


def _returns_view(namespace: str, full_name: str) -> bool:
    name, _, overload = full_name.partition(".")
    results = torch._C._get_schema(f"{namespace}::{name}", overload).returns
    return any(result.alias_info and not result.alias_info.is_write for result in results)


class _Kernel:
    """The CUDA kernel of one overload of an operator."""

    def __init__(self, namespace: str, full_name: str, key: str) -> None:
        self._namespace = namespace
        self._name, _, self._overload = full_name.partition(".")
        self._is_checked = namespace == "aten" and bool(_CHECKED.search(self._name))
        self._waits = bool(_WAITING.match(self._name))
        self._substitute = cuda_only.KERNELS.get(full_name)
        self._real: Any = None
        if self._is_checked or self._name == "copy_" or math.inf > _MAX_COMPUTED_BYTES:
            self._real = torch.library.get_kernel(f"{namespace}::{full_name}", key)

    @cached_property
    def _operator(self) -> Any:
        overloads = getattr(getattr(torch.ops, self._namespace), self._name)
        return getattr(overloads, self._overload or "default")

    def __call__(self, keys: torch.DispatchKeySet, *args: Any, **kwargs: Any) -> Any:
        with torch._C.DisableTorchFunction(), torch.no_grad():
            if _num_pending_operations.value:
                library.load().standin_wait_for_stream(torch.cuda.current_stream().cuda_stream)
            accesses.set_label(self._name)
            if self._name == "copy_" and args[0].is_cuda != args[1].is_cuda:
                # This calls cudaMemcpyAsync, and waits for the stream exactly when a real copy does.
                return self._real.call_boxed(keys, *args, **kwargs)
            if math.inf > _MAX_COMPUTED_BYTES and self._is_too_large([args, [*kwargs.values()]]):
                return self._run_without_values(keys, args, kwargs)
            if error := library.load().cudaGetLastError():
                # PyTorch checks this after each launch, and so reports an error that an earlier call has left.
                raise RuntimeError(f"CUDA error: code {error}")
            if self._is_checked:
                self._real.call_boxed(keys, *args, **kwargs)
            result = self._run_on_cpu(args, kwargs)
            self._record_accesses(args, kwargs, result)
            if self._waits:
                torch.cuda.current_stream().synchronize()
            return result

    @cached_property
    def _is_written(self) -> dict[str, bool]:
        """Whether the operator writes to each of its arguments, in their order."""
        formals = self._operator._schema.arguments
        return {formal.name: bool(formal.alias_info and formal.alias_info.is_write) for formal in formals}

    def _record_accesses(self, args: Sequence[Any], kwargs: dict[str, Any], result: Any) -> None:
        for name, value in [*zip(self._is_written, args, strict=False), *kwargs.items()]:
            if isinstance(value, (Tensor, list, tuple)):
                accesses.record(_tensors(value), is_write=self._is_written[name])
        # An operator that works in place returns its first argument, which has just been recorded.
        if not args or result is not args[0]:
            accesses.record(_tensors(result), is_write=True)

    def _is_too_large(self, arguments: list[Any]) -> bool:
        return self._name in _PRODUCTS or any(map(_has_no_values, _tensors(arguments)))

    def _run_without_values(self, keys: torch.DispatchKeySet, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Allocate as the real kernel does. Small results, such as a loss or a norm, are zero."""
        if self._name == "equal":
            torch.cuda.current_stream().synchronize()
            return True
        result = self._real.call_boxed(keys, *self._with_tensors_for_numbers(args), **kwargs)
        inputs = dict.fromkeys(map(id, _tensors(args)))
        for tensor in _tensors(result):
            if tensor.is_cuda and id(tensor) not in inputs and not _has_no_values(tensor):
                on_host(tensor).zero_()
        return result

    def _run_on_cpu(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        call = _Call()
        args = _map(call.to_host, args)
        kwargs = _map(call.to_host, kwargs)
        if len(call.devices) > 1 and not _MIXING.match(self._name):
            raise RuntimeError(f"{self._name}: Expected all tensors to be on the same device, got {[*call.devices]}")
        if not _ARITHMETIC.match(self._name):
            args = self._with_tensors_for_numbers(args)
        if torch.Tag.nondeterministic_seeded in self._operator.tags:
            with _following(call.generator or torch.cuda.default_generators[call.device.index]):
                result = self._operator(*args, **kwargs)
        else:
            result = (self._substitute or self._operator)(*args, **kwargs)
        return _map(call.to_device, result)

    @cached_property
    def _tensor_positions(self) -> list[int]:
        return [index for index, formal in enumerate(self._operator._schema.arguments) if str(formal.type) == "Tensor"]

    def _with_tensors_for_numbers(self, args: Sequence[Any]) -> list[Any]:
        """Undo the dispatcher's conversion of scalar tensors that the caller has passed as numbers."""
        converted = list(args)
        for index in self._tensor_positions:
            if index < len(args) and not isinstance(args[index], Tensor | None):
                dtype = torch.result_type(next(_tensors(args), 0), args[index])
                converted[index] = torch.tensor(args[index], dtype=dtype, device=_CPU)
        return converted


class _Call:
    """Translates the arguments of one call for the CPU kernel, and its results back."""

    def __init__(self) -> None:
        # The keys are the devices of all arguments, in order.
        self.devices: dict[torch.device, None] = {}
        self.generator: torch.Generator | None = None
        # The tensor of the caller, by the `id` of its alias.
        self._originals: dict[int, Tensor] = {}

    @property
    def device(self) -> torch.device:
        return next(device for device in self.devices if device.type == "cuda")

    def to_host(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            alias = on_host(value) if value.is_cuda else value
            self._originals[id(alias)] = value
            if value.is_cuda or value.dim():
                self.devices[value.device] = None
            return alias
        if isinstance(value, torch.device):
            self.devices[torch.empty(0, device=value).device] = None
            return _CPU
        if isinstance(value, torch.Generator):
            self.generator = value
            return None
        return value

    def to_device(self, value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        target = self._originals.get(id(value))
        if value.is_sparse:
            moved = _convert_sparse(value, self.to_device)
            return moved if target is None else target.copy_(moved)
        if target is None:
            target = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=self.device)
        elif target.shape == value.shape:
            return target
        else:
            # The kernel has resized its `out` argument.
            target.resize_(value.shape)
        on_host(target).copy_(value)
        return target


@contextmanager
def _following(generator: torch.Generator) -> Iterator[None]:
    """Advance a GPU's generator, and draw from a CPU generator whose seed depends only on that one."""
    generator.set_offset(generator.get_offset() + 4)
    with torch.random.fork_rng([]):
        seed = zlib.crc32(f"{generator.initial_seed()} {generator.get_offset()}".encode())
        torch.default_generator.manual_seed(seed)
        yield


def _has_no_values(tensor: Tensor) -> bool:
    return tensor.is_cuda and tensor.nbytes > _MAX_COMPUTED_BYTES


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    """Like PyTorch's ``tree_map``, which would take most of the time of an operation."""
    if type(value) in (list, tuple):
        return type(value)([_map(function, item) for item in value])
    if type(value) is dict:
        return {key: _map(function, item) for key, item in value.items()}
    return function(value)


def _tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif type(value) in (list, tuple):
        for item in value:
            yield from _tensors(item)
