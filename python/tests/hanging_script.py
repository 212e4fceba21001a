"""A DDP script for torchrun. Each argument names the fault of rank 1 in one attempt. The last attempt succeeds."""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

RANK = int(os.environ["RANK"])
ATTEMPT = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
FAULT = [*sys.argv[1:], None][ATTEMPT]


def has_fault(name):
    if name != FAULT or RANK != 1:
        return False
    Path(f"{name}.time").write_text(str(time.time()))
    return True


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 6

    def __getitem__(self, index):
        if index == 4 and has_fault("loader"):
            threading.Event().wait()
        return torch.ones(2)


if has_fault("start"):
    threading.Event().wait()
dist.init_process_group("gloo")
pair = dist.new_group([0, 1])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
for batch in torch.utils.data.DataLoader(Samples(), num_workers=1):  # loader
    model(batch).sum().backward()

total = torch.ones(3)
if has_fault("stop"):
    os.kill(os.getpid(), signal.SIGSTOP)
if has_fault("deadlock"):
    lock = threading.Lock()
    with lock:
        lock.acquire()  # deadlock
if has_fault("gil"):
    # A signal would end this call early.
    ctypes.PyDLL(None).sleep(3600)  # gil
if has_fault("mismatch"):
    dist.broadcast(total, 0)  # mismatch
if has_fault("subgroup"):
    dist.all_reduce(total, group=pair)  # subgroup
if has_fault("recv"):
    dist.recv(total, 0)  # recv
if has_fault("pause"):
    Path("pipe").read_text()  # pause
if not has_fault("skip"):
    dist.all_reduce(total)
dist.barrier()  # skip
dist.destroy_process_group()
