"""The program that ``groups.py`` runs under Muster and under torchrun. It appends its events to a file."""

import argparse
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import torch

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
for option, default in {"width": 64, "layers": 2, "length": 64, "batch-size": 4, "steps": 0, "kill-at": 0}.items():
    parser.add_argument(f"--{option}", type=int, default=default)
args = parser.parse_args()


def record(name: str, step: int = 0) -> None:
    with open(args.folder / "events", "a") as events:
        events.write(f"{name} {step} {time.monotonic()}\n")


def wait_for_turn(step: int) -> None:
    while (args.folder / f"hold-{step}").exists():
        time.sleep(0.02)


def kill_once(step: int) -> None:
    with suppress(FileExistsError):
        (args.folder / "killed").touch(exist_ok=False)
        record("killed", step)
        os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    record("started")
    # These imports are part of the start that a failure repeats.
    import muster
    from llama import Llama, next_byte_loss, read_windows, shard
    from muster._plan import launch_plan
    from torch.distributed.device_mesh import init_device_mesh

    num_replicas = int(os.environ["WORLD_SIZE"]) // 2
    mesh = init_device_mesh("cpu", (num_replicas, 2), mesh_dim_names=("replicate", "shard"))
    torch.manual_seed(0)
    model = Llama(args.width, args.layers)
    windows = read_windows(args.length)
    shard(model, mesh if num_replicas > 1 else mesh["shard"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    record("ready")

    def backward(index: int, step: int) -> None:
        loss = next_byte_loss(model, windows[index * args.batch_size :][: args.batch_size])
        if step == args.kill_at:
            kill_once(step)
        loss.backward()

    def update(step: int) -> None:
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        record("updated", step)
        wait_for_turn(step + 1)

    if launch_plan().is_in_group:
        run = muster.Run(model, optimizer, data_mesh=mesh["shard"])
        for indices in run.steps(count=args.steps):
            for index in indices:
                backward(index, run.step + 1)
            update(run.step + 1)
    else:
        for step in range(1, args.steps + 1):
            backward(mesh.get_rank(), step)
            update(step)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
