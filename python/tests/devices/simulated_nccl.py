"""A stand-in for PyTorch's NCCL backend, for the tensors of ``simulated_device``."""

import threading
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType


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
        if not all(tensor.device.type == "sim" and tensor.is_contiguous() for tensor in tensors):
            raise ValueError("Tensors must be CUDA and dense")
        return [tensor.values_ for tensor in tensors]


def install() -> None:
    dist.ProcessGroupNCCL = SimulatedNccl
