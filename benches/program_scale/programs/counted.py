"""A tiny training program that reports after each step, and then waits until ``jobs.py`` allows the next."""

import itertools
import json
import os
import socket
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist


class CountingSocket(socket.socket):
    """Counts the bytes between the program and its rank. PyTorch's own connections do not use this class."""

    num_bytes = 0

    def sendall(self, data: Any, flags: int = 0) -> None:
        CountingSocket.num_bytes += len(data)
        super().sendall(data, flags)

    def recv(self, size: int, flags: int = 0) -> bytes:
        data = super().recv(size, flags)
        CountingSocket.num_bytes += len(data)
        return data


def report(control: Path, step: int) -> None:
    partial = control / f"{os.getpid()}.partial"
    partial.write_text(json.dumps({"step": step, "num_bytes": CountingSocket.num_bytes}))
    partial.replace(partial.with_suffix(".json"))
    while not (control / f"continue-{step}").exists():
        time.sleep(0.02)


def run_script(control: Path) -> None:
    dist.init_process_group("gloo")
    for step in itertools.count():
        dist.barrier()
        report(control, step)


def train(control: Path, is_in_group: bool) -> None:
    import muster
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    vars(socket)["socket"] = CountingSocket
    model = torch.nn.Linear(4, 2)
    mesh = None
    if is_in_group:
        mesh = init_device_mesh("cpu", (int(os.environ["WORLD_SIZE"]),))
        fully_shard(model, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    report(control, step=0)
    for step in run.steps(torch.randn(1024, 4), batch_size=64, count=1000):
        for samples in step:
            loss = model(samples).square().mean()
            loss.backward()
            run.log(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        report(control, run.step + 1)


if __name__ == "__main__":
    if sys.argv[1] == "script":
        run_script(Path(sys.argv[2]))
    else:
        train(Path(sys.argv[2]), is_in_group=sys.argv[1] == "groups")
