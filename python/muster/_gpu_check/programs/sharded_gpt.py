"""Trains a GPT with FSDP2 in replica groups, and causes the planned failures."""

import argparse
import os
import time
from itertools import pairwise
from statistics import median

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import muster
from muster._gpu_check.programs.failures import fail_if_planned
from muster._gpu_check.programs.step_time import Gpt, add_size_options

NUM_STEPS = 16
NUM_WINDOWS = 256


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_size_options(parser)
    options = parser.parse_args()
    size = int(os.environ["WORLD_SIZE"])
    mesh = init_device_mesh("cuda", (size,))
    torch.manual_seed(0)
    data = torch.randint(options.vocabulary, (NUM_WINDOWS, options.context + 1))
    model = Gpt(options)
    for module in [*model.blocks, model]:
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    ends = []
    for step in run.steps(data, batch_size=2 * size, count=NUM_STEPS):
        for batch in step:
            windows = batch.to("cuda")
            loss = model(windows[:, :-1], windows[:, 1:])
            fail_if_planned("program", run.step)
            loss.backward()
            run.log(loss=loss)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        fail_if_planned("rank", run.step)
        optimizer.step()
        ends.append(time.monotonic())
    if run.is_first and len(ends) > 1:
        print(f"median step: {median(end - start for start, end in pairwise(ends)) * 1000:.0f} ms")
        print(f"peak GPU memory: {torch.cuda.max_memory_allocated() >> 20} MiB")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
