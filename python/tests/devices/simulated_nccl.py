"""Stand-ins for PyTorch's two NCCL backends, which check the rules of fault tolerance."""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace

import torch
import torch.distributed as dist
from gpu_standin.kernels import on_host
from torch._C._distributed_c10d import ErrorType

# The longest acceptable time limit for connecting, and the shortest for an operation.
_MAX_CONNECT_TIMEOUT = timedelta(minutes=2)
_MIN_OPERATION_TIMEOUT = timedelta(days=1)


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
        self._is_aborted = threading.Event()
        self._is_blocking = options.config.blocking
        self._is_in_call = False
        self._error = ErrorType.SUCCESS
        self.violations = []
        self.is_link_broken = False
        self._is_connected = False
        self._forbid(os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") != "0", "the watchdog handles errors")
        self._forbid(os.environ.get("TORCH_NCCL_BLOCKING_WAIT", "0") != "0", "no watchdog sets the error state")

    def enqueue(self):
        """The part of each call that is inside NCCL. A test replaces it to keep a thread there."""

    def free(self):
        """The part of an abort after the kernels have ended. A test replaces it to wait, as for a frozen peer."""

    def get_error(self):
        return self._error

    def _start_coalescing(self):
        self._batch = []

    def recv(self, tensors, peer, tag):
        self._batch.append(("recv", *tensors, peer))

    def send(self, tensors, peer, tag):
        self._batch.append(("send", *tensors, peer))

    def _end_coalescing(self):
        names, tensors, peers = zip(*self._batch, strict=True)
        tensors = self._unwrap(tensors)
        self._forbid(not all(tensor.numel() for tensor in tensors), "an empty transfer")

        def transfer():
            calls = zip(names, tensors, peers, strict=True)
            for work in [getattr(self._gloo, name)([tensor], peer, 0) for name, tensor, peer in calls]:
                work.wait(self._timeout)

        return self._work(transfer, [tensor for name, tensor in zip(names, tensors, strict=True) if name == "recv"])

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

    def _connect_timeout(self) -> timedelta:
        return timedelta(seconds=int(os.environ.get("TORCH_NCCL_NONBLOCKING_TIMEOUT", "1800")))

    def _work(self, transfer, outputs):
        self._forbid(self._is_in_call, "concurrent calls")
        self._is_in_call = True
        self._forbid(self._is_aborted.is_set(), "call after an abort")
        if self._is_connected:
            self._forbid(self._timeout < _MIN_OPERATION_TIMEOUT, "a slow peer would cause a timeout")
        else:
            self._forbid(self._connect_timeout() > _MAX_CONNECT_TIMEOUT, "connecting to a dead peer would not end")
        self.enqueue()
        self._is_connected = True
        self._is_in_call = False

        def wait():
            if hasattr(torch, "sim"):
                torch.sim.current_stream().synchronize()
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
        if not all(tensor.device.type != "cpu" and tensor.is_contiguous() for tensor in tensors):
            raise ValueError("Tensors must be CUDA and dense")
        return [on_host(tensor) if tensor.is_cuda else tensor.values_ for tensor in tensors]


class SimulatedNccl2(SimulatedNccl):
    """``ProcessGroupNCCL2``, in a process that sees one device per rank."""

    @staticmethod
    def Options() -> SimpleNamespace:
        return SimpleNamespace(config=SimpleNamespace(blocking=1), lazy_init=False)

    def __init__(
        self, store: dist.Store, rank: int, size: int, options: SimpleNamespace, device_id: torch.device | None = None
    ) -> None:
        super().__init__(store, rank, size, options)
        self._device = device_id or torch.device("cuda", rank)
        if self._device.index is None:
            raise RuntimeError("setBoundDeviceId must have an index")
        self._forbid(not options.lazy_init, "connecting in the constructor")

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    def abort(self) -> None:
        self._error = ErrorType.COMM_ERROR
        super().abort()

    def _connect_timeout(self) -> timedelta:
        return self._timeout

    def _work(self, transfer: Callable[[], object], outputs: list[torch.Tensor]) -> SimpleNamespace:
        """Unlike with the old backend, a call or a wait that starts in the error state raises an error."""
        if self._error != ErrorType.SUCCESS:
            self._forbid(self._is_aborted.is_set(), "call after an abort")
            raise RuntimeError("NCCL Async Error: remote process exited or there was a network error")
        work = super()._work(transfer, outputs)

        def wait() -> None:
            if self._error != ErrorType.SUCCESS:
                raise dist.DistBackendError("NCCL operation failed")
            work.wait()

        return SimpleNamespace(wait=wait)

    def _unwrap(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        if any(tensor.device != self._device for tensor in tensors):
            raise RuntimeError(f"expected tensors on {self._device}")
        return super()._unwrap(tensors)


def install() -> None:
    """Replace this PyTorch's NCCL backend with its stand-in."""
    is_nccl2 = hasattr(dist, "ProcessGroupNCCL2") and dist.ProcessGroupNCCL is dist.ProcessGroupNCCL2
    dist.ProcessGroupNCCL = SimulatedNccl2 if is_nccl2 else SimulatedNccl
    dist.ProcessGroupNCCL2 = SimulatedNccl2
