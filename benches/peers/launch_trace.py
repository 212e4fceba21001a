"""Records what a process launches on the stand-in's GPU, in order, for ``benches/launch_timeline.py``."""

import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import gpu_standin
import torch.distributed as dist
from gpu_standin import kernels
from launch_timeline import Kind, Launch
from torch import Tensor

_PRODUCTS = ("mm", "addmm", "bmm")
# The products of attention, each over the causal half of its matrix.
_ATTENTION_PRODUCTS = {"_scaled_dot_product_flash_attention": 2, "_scaled_dot_product_flash_attention_backward": 5}
# These do not read the argument that they write.
_OVERWRITING = ("copy_", "fill_", "zero_", "_foreach_copy_", "_foreach_zero_")


class _ThreadState(threading.local):
    is_in_kernel = False
    # The thread's CPU time at the end of its last launch.
    resumed_s = 0.0


class Trace:
    """The launches of all threads. A machine has ``group_size`` consecutive ranks."""

    def __init__(self, group_size: int) -> None:
        self._group_size = group_size
        self._launches: list[Launch] = []
        self._thread = _ThreadState()
        self._num_waits = 0

    def install(self) -> None:
        """Observe the stand-in's kernels, and the transfers between machines of HSDP and of Muster."""
        _wrap(kernels._Kernel, "__call__", self._run_kernel)
        if "muster" in sys.modules:
            from muster._reduction.group import Group

            _wrap(Group, "exchange", self._exchange)
        else:
            _wrap(dist, "all_reduce", self._all_reduce)

    def add(self, kind: Kind, name: str, num_bytes: int = 0) -> None:
        """Record a launch that is not a kernel."""
        self._append(Launch(kind, name, host_s=self._host_s(), num_bytes=num_bytes))

    def take(self) -> list[Launch]:
        """Return the launches since the previous call."""
        launches = self._launches
        self._launches = []
        return launches

    def resume(self) -> None:
        """Leave out this thread's CPU time since its last launch."""
        self._thread.resumed_s = time.thread_time()

    def _host_s(self) -> float:
        return time.thread_time() - self._thread.resumed_s

    def _append(self, launch: Launch) -> None:
        # A kernel that waits, such as a copy to the host, is short, so it does not matter that it comes afterwards.
        num_waits = gpu_standin.counters()["waits"]
        if num_waits > self._num_waits:
            self._num_waits = num_waits
            self._launches.append(Launch("wait", launch.name))
        self._launches.append(launch)
        self.resume()

    def _run_kernel(self, original: Callable[..., Any], kernel: Any, keys: object, *args: Any, **kwargs: Any) -> Any:
        if self._thread.is_in_kernel:
            return original(kernel, keys, *args, **kwargs)
        host_s = self._host_s()
        self._thread.is_in_kernel = True
        try:
            result = original(kernel, keys, *args, **kwargs)
        finally:
            self._thread.is_in_kernel = False
        kind: Kind = "reduction" if threading.current_thread().name == "muster-reduce" else "kernel"
        num_bytes = _count_bytes(kernel, args, kwargs, result)
        self._append(Launch(kind, kernel._name, host_s, num_bytes, _count_operations(kernel._name, args)))
        return result

    def _all_reduce(self, original: Callable[..., Any], tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        ranks = dist.get_process_group_ranks(kwargs.get("group"))
        num_machines = len({rank // self._group_size for rank in ranks})
        if num_machines > 1:
            self.add("transfer", "all_reduce", num_bytes=2 * tensor.nbytes * (num_machines - 1) // num_machines)
        return original(tensor, *args, **kwargs)

    def _exchange(self, original: Callable[..., None], group: Any, outputs: object, inputs: object) -> None:
        self.add("transfer", "exchange", num_bytes=_size(list(group._by_peer(inputs).values())))
        original(group, outputs, inputs)


def _count_bytes(kernel: Any, args: Sequence[Any], kwargs: dict[str, Any], result: object) -> int:
    """Return the bytes that a kernel reads and writes, if it touches each of its tensors once."""
    arguments = dict(zip(kernel._is_written, args, strict=False)) | kwargs
    written = _size([value for name, value in arguments.items() if kernel._is_written[name]])
    read = _size(args[1:] if kernel._name in _OVERWRITING else args)
    return read + (written or _size(result))


def _count_operations(name: str, args: Sequence[Any]) -> int:
    if name in _PRODUCTS:
        *_, left, right = kernels._tensors(args)
        return 2 * left.numel() * right.shape[-1]
    if name in _ATTENTION_PRODUCTS:
        # The first argument is the query or the output's gradient, which have one shape.
        return int(_ATTENTION_PRODUCTS[name] * args[0].numel() * args[0].shape[-2])
    return 0


def _size(values: object) -> int:
    return sum(tensor.nbytes for tensor in kernels._tensors(values) if not tensor.is_sparse)


def _wrap(owner: object, name: str, substitute: Callable[..., Any]) -> None:
    original = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: substitute(original, *args, **kwargs))
