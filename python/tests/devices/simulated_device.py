"""A PyTorch device named "sim", and a stand-in for NCCL's process group on it. Import this before any backward pass.

Its tensors wrap CPU tensors, so results equal those on the CPU. As with CUDA, operations reject a mix of devices, and
collectives reject host tensors. ``counters`` records the traffic to and from the host. This needs PyTorch 2.13.
"""

import threading
import time
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace

import torch
import torch.distributed as dist
from muster._state import weights
from torch._C._distributed_c10d import ErrorType
from torch.utils._python_dispatch import return_and_correct_aliasing
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend("sim")
weights._DEVICE_TYPES.append("sim")
aten = torch.ops.aten
DEVICE = torch.device("sim", 0)
_INDEXING = {aten.index.Tensor, aten.index_put_.default, aten._index_put_impl_.default}
# These operations return a Python value, so the host waits for the device.
_READS = {aten._local_scalar_dense.default, aten.equal.default, aten.is_nonzero.default}

# The keys are "bytes" (copied in either direction) and "waits" (for a value on the device).
counters = Counter()


class Stream:
    """The device's queue. Operations compute their values at once, so only :meth:`launch` keeps it busy."""

    _busy_until = 0.0

    def launch(self, seconds):
        """Queue a kernel of this duration, without waiting for it."""
        self._busy_until = self.completion_time() + seconds

    def completion_time(self):
        return max(self._busy_until, time.monotonic())

    def synchronize(self):
        _sleep_until(self._busy_until)


class Event:
    """A ``torch.cuda.Event``."""

    def __init__(self, enable_timing=False):
        self._has_timing = enable_timing

    def record(self, stream):
        self._time = stream.completion_time()

    def query(self):
        return self._time <= time.monotonic()

    def synchronize(self):
        counters["waits"] += 1
        _sleep_until(self._time)

    def elapsed_time(self, end):
        if not all(event._has_timing and event.query() for event in (self, end)):
            raise RuntimeError("both events must have timing enabled, and be completed")
        return (end._time - self._time) * 1000


def _sleep_until(deadline):
    while (seconds := deadline - time.monotonic()) > 0:
        time.sleep(seconds)


stream = Stream()
torch.sim.Event = Event
torch.sim.current_stream = lambda device=None: stream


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
        result = func(*inner, **options)
        if func in _READS:
            counters["waits"] += 1
            stream.synchronize()
        if (target is not None and torch.device(target).type == "cpu") or (is_copy and not isinstance(args[0], cls)):
            counters.update(bytes=result.nbytes, waits=1)
            stream.synchronize()
            return result
        if is_copy and on_host:
            counters["bytes"] += result.nbytes
        result = _map_tensors(cls, result)
        return return_and_correct_aliasing(func, args, kwargs, result)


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


class SimulatedNccl:
    """The methods of ``ProcessGroupNCCL`` that Muster calls, over gloo. As in NCCL, a failed peer raises no error:
    the operation just does not complete, and an abort ends it with invalid data.

    A call that breaks one of NCCL's rules is added to ``violations`` and printed, which fails any ``DeviceCase``.
    """

    @staticmethod
    def Options():
        return SimpleNamespace(config=SimpleNamespace(blocking=1))

    def __init__(self, store, rank, size, options):
        gloo = dist.ProcessGroupGloo._Options()
        gloo._devices = [dist.ProcessGroupGloo.create_device("127.0.0.1")]
        gloo._timeout = timedelta(seconds=20)
        self._gloo = dist.ProcessGroupGloo(store, rank, size, gloo)
        self._timeout = options._timeout
        self._peers = [peer for peer in range(size) if peer != rank]
        self._size = size
        self._is_aborted = threading.Event()
        self._is_blocking = options.config.blocking
        self._is_in_call = False
        self._error = ErrorType.SUCCESS
        self.violations = []
        self.is_link_broken = False

    def enqueue(self):
        """The part of each call that is inside NCCL. A test replaces it to keep a thread there."""

    def free(self):
        """The part of an abort after the kernels have ended. A test replaces it to wait, as for a frozen peer."""

    def get_error(self):
        return self._error

    def alltoall(self, outputs, inputs):
        assert len(outputs) == len(inputs) == self._size
        outputs = self._unwrap(outputs)
        calls = (self._gloo.recv, outputs), (self._gloo.send, self._unwrap(inputs))

        def transfer():
            # NCCL also matches transfers of empty tensors, so all ranks must make the same number of calls.
            pairs = [(call, tensors[peer], peer) for call, tensors in calls for peer in self._peers]
            works = [call([tensor if tensor.numel() else torch.zeros(1)], peer, 0) for call, tensor, peer in pairs]
            for work in works:
                work.wait(self._timeout)

        return self._work(transfer, outputs)

    def allreduce(self, tensors, options):
        tensors = self._unwrap(tensors)
        return self._work(lambda: self._gloo.allreduce(tensors, options).wait(), tensors)

    def abort(self):
        self._forbid(self._is_blocking, "abort of a blocking communicator")
        self._forbid(self._is_in_call, "abort during another call")
        self._is_aborted.set()
        for peer in self._peers:
            with suppress(RuntimeError):
                self._gloo.recv([torch.empty(1)], peer, 1).wait(timedelta(milliseconds=1))
        self.free()

    def _forbid(self, has_happened, violation):
        if has_happened:
            self.violations.append(violation)
            print(f"NCCL violation: {violation}", flush=True)

    def _work(self, transfer, outputs):
        self._forbid(self._is_in_call, "concurrent calls")
        self._is_in_call = True
        self._forbid(self._is_aborted.is_set(), "call after an abort")
        self.enqueue()
        self._is_in_call = False

        def wait():
            stream.synchronize()
            try:
                if self.is_link_broken:
                    self._error = ErrorType.COMM_ERROR
                    raise RuntimeError("the link is broken")
                transfer()
            except RuntimeError:
                self._is_aborted.wait()
                for tensor in outputs:
                    tensor.fill_(12345)

        return SimpleNamespace(wait=wait)

    @staticmethod
    def _unwrap(tensors):
        if not all(isinstance(tensor, DeviceTensor) and tensor.is_contiguous() for tensor in tensors):
            raise ValueError("Tensors must be CUDA and dense")
        return [tensor.values_ for tensor in tensors]


dist.ProcessGroupNCCL = SimulatedNccl
