"""A PyTorch device named "sim", and a stand-in for NCCL's process group on it. Import this before any backward pass.

Its tensors wrap CPU tensors, so results equal those on the CPU. As with CUDA, operations reject a mix of devices, and
collectives reject host tensors. ``counters`` records the traffic to and from the host. This needs PyTorch 2.13.
"""

import simulated_nccl
import simulated_runtime
import torch
from muster._state import weights
from simulated_runtime import counters, current_stream, is_pinned, stream
from torch.utils._python_dispatch import return_and_correct_aliasing
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend("sim")
weights._DEVICE_TYPES.append("sim")
aten = torch.ops.aten
DEVICE = torch.device("sim", 0)
_INDEXING = {aten.index.Tensor, aten.index_put_.default, aten._index_put_impl_.default}
# These operations return a Python value, so the host waits for the device.
_READS = {aten._local_scalar_dense.default, aten.equal.default, aten.is_nonzero.default}

# Functions that receive each operation, its arguments and its result. They may keep the current stream busy.
observers = []

simulated_runtime.install(torch.sim)


class DeviceTensor(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, values):
        layout = {"strides": values.stride(), "storage_offset": values.storage_offset(), "dtype": values.dtype}
        tensor = torch.Tensor._make_wrapper_subclass(cls, values.shape, device=DEVICE, **layout)
        tensor.values_ = values
        return tensor

    def __repr__(self):
        return f"DeviceTensor({self.values_})"

    def data_ptr(self):
        return self.values_.data_ptr()

    def untyped_storage(self):
        return self.values_.untyped_storage()

    def __deepcopy__(self, memo):
        copy = DeviceTensor(self.values_.clone()).requires_grad_(self.requires_grad)
        copy._is_param = getattr(self, "_is_param", False)
        return copy

    @property
    def data(self):
        return torch.Tensor.data.__get__(self)

    @data.setter
    def data(self, other):
        # This assignment is not dispatched.
        torch.Tensor.data.__set__(self, other)
        self.values_ = other.values_

    def tolist(self):
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        is_copy = func is aten.copy_.default
        on_host = []

        def unwrap(tensor):
            if isinstance(tensor, cls):
                return tensor.values_
            on_host.append(tensor)
            return tensor

        inner = _map_tensors(unwrap, args)
        options = {key: _map_tensors(unwrap, value) for key, value in kwargs.items()}
        if not (is_copy or func in _INDEXING) and any(tensor.dim() for tensor in on_host):
            raise RuntimeError(f"{func}: expected all tensors to be on the same device, but found sim:0 and cpu")
        target = options.get("device")
        if target is not None:
            options["device"] = torch.device("cpu")
        is_download = is_copy and not isinstance(args[0], cls)
        if is_download and args[2:] == (True,) and is_pinned(args[0]):
            current_stream().copy_later(args[0], inner[1])
            _on_download(func, args, args[0])
            return args[0]
        result = func(*inner, **options)
        if func in _READS:
            counters["waits"] += 1
            current_stream().synchronize()
        if is_download or (target is not None and torch.device(target).type == "cpu"):
            counters["waits"] += 1
            _on_download(func, args, result)
            current_stream().synchronize()
            return result
        if is_copy and on_host:
            counters["bytes"] += result.nbytes
        result = _map_tensors(cls, result)
        for observer in observers:
            observer(func, args, result)
        if result is None or func.namespace == "c10d":
            return result
        return return_and_correct_aliasing(func, args, kwargs, result)


def _on_download(func, args, result):
    counters["bytes"] += result.nbytes
    counters["awaited bytes" if current_stream() is stream else "overlapped bytes"] += result.nbytes
    for observer in observers:
        observer(func, args, result)


def _map_tensors(function, value):
    """Like PyTorch's ``tree_map``, which would take most of the time of an operation."""
    if isinstance(value, (list, tuple)):
        return type(value)([_map_tensors(function, item) for item in value])
    return function(value) if isinstance(value, torch.Tensor) else value


def _on_device(factory):
    return lambda *args, **kwargs: DeviceTensor(factory(*args, **{**kwargs, "device": torch.device("cpu")}))


def _copy_from(source, target, non_blocking=False):
    counters["bytes"] += 0 if isinstance(source, DeviceTensor) else source.nbytes
    target.values_.copy_(getattr(source, "values_", source))
    return target


_library = torch.library.Library("aten", "IMPL")
for _factory in (aten.empty.memory_format, aten.empty_strided.default, aten.arange.default, aten.arange.start_step):
    _library.impl(_factory, _on_device(_factory), "PrivateUse1")
_library.impl("_copy_from", _copy_from, "PrivateUse1")

simulated_nccl.install()
