"""A loop with random numbers, evaluations and outputs: ``replayed_loop.py OPTIONS``. The options are JSON."""

import json
import os
import shutil
import signal
import sys
from datetime import timedelta
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from muster._plan import launch_plan
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def kill_once(run, kills):
    """Kill this program at an even step, and its rank at an odd one."""
    if run.step in kills and run.is_first and not (marker := Path(f"killed-{run.step}")).exists():
        marker.touch()
        rank = int(launch_plan().socket.split("-")[2])
        os.kill(rank if run.step % 2 else os.getpid(), signal.SIGKILL)


def main(epochs=2, kills=(), fails_at=None, has_phases=False, is_sharded=False):
    torch.manual_seed(0)
    inputs = torch.randn(512, 6) + float(os.environ.get("SHIFT", 0))
    data = TensorDataset(inputs, inputs[:, :3].argmax(1), torch.arange(512))
    norm = nn.LayerNorm(8) if is_sharded else nn.BatchNorm1d(8)
    model = nn.Sequential(nn.Linear(6, 8), norm, nn.Dropout(0.2), nn.Linear(8, 3))
    options = {}
    if is_sharded:
        from torch.distributed.fsdp import fully_shard

        torch.distributed.init_process_group("gloo", timeout=timedelta(seconds=float(os.environ.get("WAIT_S", 600))))
        options["data_mesh"] = torch.distributed.init_device_mesh("cpu", (torch.distributed.get_world_size(),))
        fully_shard(model, mesh=options["data_mesh"])
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    run = muster.Run(model, optimizer, **options)
    run.evaluate(data, lambda batch: {"loss": F.cross_entropy(model(batch[0]), batch[1])}, every=3, batch_size=256)
    phases = [run.steps(data, batch_size=128, epochs=epochs)]
    if has_phases:
        phases.append(run.steps(DataLoader(data, 128, shuffle=True, num_workers=1), epochs=1))
    folder = Path(f"out-{os.getpid()}")
    for phase in phases:
        for step in phase:
            for features, labels, rows in step:
                loss = F.cross_entropy(model(features), labels)
                loss.backward()
                run.log(loss=loss)
                kill_once(run, kills)
                assert run.step + 1 != fails_at, f"bad rows {rows.tolist()}"
            optimizer.param_groups[0]["lr"] = 0.01 * run.evaluation.get("loss", 1)
            optimizer.step()
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            torch.save(run.step, folder / "partial")
            assert torch.load(folder / "partial") == run.step
            os.replace(folder / "partial", "last.pt")
            with open("log.txt", "a") as log:
                print(run.step, file=log)
    torch.save(run.step, "final.pt")


main(**json.loads(sys.argv[1]))
