"""A loop that starts by changing files, and then rotates checkpoints: ``sandboxed_loop.py OUTPUT_FOLDER``."""

import os
import shutil
import sys
from pathlib import Path

OUT = Path(sys.argv[1])
with open(OUT / "starts.txt", "a") as starts:
    print("start", file=starts)

import muster  # noqa: E402
import torch  # noqa: E402
from safetensors.torch import load_file  # noqa: E402

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, shards=2)
for step in run.steps(torch.arange(16.0).view(8, 2) / 16, batch_size=2, epochs=2):
    for batch in step:
        model(batch).square().mean().backward()
    optimizer.step()
    # Every run starts from the real files. Another rank, or a killed process, wrote the previous checkpoint.
    names = sorted(path.name for path in OUT.glob("checkpoint-*"))
    assert "MUSTER_REPLAY" in os.environ or run.step == 0 or f"checkpoint-{run.step - 1}" in names, names
    if run.is_first:
        assert (run.step == 0) == ("checkpoint-real" in names), names
        shutil.rmtree(OUT / "checkpoint-real", ignore_errors=True)
        (OUT / "new").mkdir()
        torch.save(run.step, OUT / "new/step.pt")
        os.rename(OUT / "new", OUT / f"checkpoint-{run.step}")
        assert torch.load(OUT / f"checkpoint-{run.step}/step.pt") == run.step
        run.export(OUT / "model.safetensors")
        assert load_file(OUT / "model.safetensors")["weight"].equal(model.weight)
