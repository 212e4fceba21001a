"""Calls the stand-in's NCCL without PyTorch, so that a test decides each call of each rank."""

import ctypes
import json
import os
import secrets
import subprocess
import sys
import textwrap
from contextlib import ExitStack

from gpu_standin import library

TIMEOUT_S = 60
INT32 = 2
SUM = 0

_PRELUDE = """
import ctypes, gpu_standin
from raw_nccl import Communicator, cuda, free_mib, rank, report, value
cuda.cudaSetDevice(rank)
"""

cuda = library.load()
rank = int(os.environ.get("RAW_RANK", "0"))
# A buffer must outlive its operation.
_buffers = []


def run_ranks(source, hosts=("a", "a"), **variables):
    """Run a script in one process for each entry of ``hosts``, and return the values that each has reported."""
    command = [sys.executable, "-c", _PRELUDE + textwrap.dedent(source)]
    shared = {"RAW_SIZE": str(len(hosts)), "RAW_JOB": secrets.token_hex(4), **variables}
    with ExitStack() as stack:
        processes = []
        for index, host in enumerate(hosts):
            environment = os.environ | shared | {"RAW_RANK": str(index), "NCCL_HOSTID": host}
            process = subprocess.Popen(command, cwd=os.path.dirname(__file__), env=environment, stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.kill)
            processes.append(process)
        outputs = [process.communicate(timeout=TIMEOUT_S)[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(hosts)
    return [[json.loads(line) for line in output.splitlines()] for output in outputs]


def report(result):
    print(json.dumps(result))


def value(number):
    """Return a buffer of one element."""
    return (ctypes.c_int32 * 1)(number)


def free_mib():
    free = ctypes.c_size_t()
    cuda.cudaMemGetInfo(ctypes.byref(free), ctypes.byref(ctypes.c_size_t()))
    return free.value >> 20


class _UniqueId(ctypes.Structure):
    _fields_ = (("name", ctypes.c_char * 128),)


class Communicator:
    """A blocking communicator of all ranks, with a stream of its own."""

    def __init__(self, name="world"):
        self.handle = ctypes.c_void_p()
        self.stream = ctypes.c_void_p()
        unique_id = _UniqueId(f"{name}-{os.environ['RAW_JOB']}".encode())
        assert cuda.ncclCommInitRank(ctypes.byref(self.handle), int(os.environ["RAW_SIZE"]), unique_id, rank) == 0
        cuda.cudaStreamCreateWithFlags(ctypes.byref(self.stream), 0)

    def transfer(self, sends=(), receives=()):
        """Queue one group of transfers, each a peer and a buffer. Returns NCCL's result."""
        cuda.ncclGroupStart()
        for function, transfers in ((cuda.ncclSend, sends), (cuda.ncclRecv, receives)):
            for peer, buffer in transfers:
                _buffers.append(buffer)
                function(buffer, ctypes.c_size_t(len(buffer)), INT32, peer, self.handle, self.stream)
        return cuda.ncclGroupEnd()

    def swap(self, *peers):
        return self.transfer([(peer, value(rank)) for peer in peers], [(peer, value(0)) for peer in peers])

    def all_reduce(self, buffer):
        _buffers.append(buffer)
        return cuda.ncclAllReduce(buffer, buffer, ctypes.c_size_t(len(buffer)), INT32, SUM, self.handle, self.stream)

    def synchronize(self):
        cuda.cudaStreamSynchronize(self.stream)

    def abort(self):
        cuda.ncclCommAbort(self.handle)
