"""Compare a plain evaluation loop of an Accelerate script with `accelerator.map_batches`, on two ranks.

PYTHONPATH=python python benches/evaluation.py MUSTER

Each epoch has one step, and then evaluates a small transformer in both ways. The outputs must be identical.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import turns
from report.tables import Spread, format_header, format_row

NUM_BATCHES = 41
BATCH_SIZE = 16
NUM_EPOCHS = 9


def program() -> None:
    import torch
    from muster.accelerate import Accelerator
    from torch import nn
    from torch.utils.data import DataLoader

    accelerator = Accelerator(cpu=True)
    layer = nn.TransformerEncoderLayer(128, 4, 512, dropout=0.0, batch_first=True, norm_first=True)
    encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
    model = nn.Sequential(nn.Embedding(256, 128), encoder, nn.Linear(128, 256))
    rows = torch.utils.data.TensorDataset(torch.randint(256, (NUM_BATCHES * BATCH_SIZE, 64)))
    loader = DataLoader(rows, sampler=range(turns.NUM_RANKS))
    optimizer = torch.optim.AdamW(model.parameters())
    model, optimizer, loader, validation = accelerator.prepare(model, optimizer, loader, DataLoader(rows, BATCH_SIZE))

    def compute_loss(tokens: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten())

    @torch.no_grad()
    def evaluate(batch: list[torch.Tensor]) -> float:
        return float(compute_loss(batch[0]))

    for _ in accelerator.epochs(range(NUM_EPOCHS)):
        model.train()
        for (tokens,) in loader:
            accelerator.backward(compute_loss(tokens))
            optimizer.step()
            optimizer.zero_grad()
        model.eval()
        start = time.monotonic()
        divided = accelerator.map_batches(evaluate, validation)
        middle = time.monotonic()
        assert [evaluate(batch) for batch in validation] == divided
        if accelerator.is_main_process:
            with open("times", "a") as file:
                print(json.dumps([middle - start, time.monotonic() - middle]), file=file)


def main() -> None:
    command = [*turns.muster_run(os.path.abspath(sys.argv[1])), __file__, "program"]
    with tempfile.TemporaryDirectory() as folder:
        variables = {"PYTHONPATH": os.path.abspath(os.environ["PYTHONPATH"]), "MUSTER_STATE": f"{folder}/state"}
        subprocess.run(command, cwd=folder, env=os.environ | variables, stdout=sys.stderr, check=True)
        # The first epoch allocates memory.
        lines = Path(folder, "times").read_text().splitlines()[1:]
    divided, whole = zip(*map(json.loads, lines), strict=True)
    means = (f"{statistics.fmean(times):.2f}" for times in (divided, whole))
    print(format_header("batches", "`map_batches`, s", "plain loop, s", "speedup"))
    print(format_row(NUM_BATCHES, *means, Spread.of_ratio(whole, divided)))


if __name__ == "__main__":
    if sys.argv[1] == "program":
        program()
    else:
        main()
