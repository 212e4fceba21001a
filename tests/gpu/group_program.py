"""The program of ``scripts/gpu-check-groups.sh``: trains the Llama example with FSDP2, and causes planned failures."""

import argparse
import os
import signal
import threading
import time
from itertools import pairwise
from pathlib import Path
from statistics import median

import muster
import torch
from llama import Llama, next_byte_loss, read_windows, shard
from torch.distributed.device_mesh import init_device_mesh

NUM_STEPS = 16


def fail_if_planned(target: str, step: int) -> None:
    """Kill this ``program`` or its ``rank``, if this process is the first to find the file that asks for it."""
    try:
        Path(f"kill-{target}-{step}").unlink()
    except FileNotFoundError:
        return
    # The name of the rank's socket has its process id.
    rank = int(os.environ["MUSTER_PROGRAM"].split("-")[2])
    os.kill(rank if target == "rank" else os.getpid(), signal.SIGKILL)
    threading.Event().wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("device", choices=["cuda", "cpu"])
    device = parser.parse_args().device
    size = int(os.environ["WORLD_SIZE"])
    mesh = init_device_mesh(device, (size,))
    torch.manual_seed(0)
    model = Llama(width=1024, num_layers=8) if device == "cuda" else Llama(width=32, num_layers=1)
    shard(model, mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    ends = []
    for step in run.steps(read_windows(128), batch_size=16 * size, count=NUM_STEPS):
        for windows in step:
            loss = next_byte_loss(model, windows.to(device))
            fail_if_planned("program", run.step)
            loss.backward()
            run.log(loss=loss)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        fail_if_planned("rank", run.step)
        optimizer.step()
        ends.append(time.monotonic())
    if run.is_first and len(ends) > 1:
        print(f"median step: {median(end - start for start, end in pairwise(ends)) * 1000:.0f} ms")
        if device == "cuda":
            print(f"peak GPU memory: {torch.cuda.max_memory_allocated() >> 20} MiB")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
