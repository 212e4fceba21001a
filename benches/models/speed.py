"""Measure `muster predict` on a million rows, and compare `muster sample` with the same model in PyTorch.

python benches/models/speed.py MUSTER [ROUNDS]

Requires GNU time. The two samplers run alternately. Both use a KV cache, sample each token, and are timed from the
first token to the last.
"""

import gzip
import os
import runpy
import subprocess
import sys
import tempfile
import time
from itertools import cycle, islice
from pathlib import Path
from statistics import median

import torch

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
MUSTER = os.path.abspath(sys.argv[1])
ROUNDS = range(int(sys.argv[2]) if len(sys.argv) > 2 else 5)
TOKENS = 256


def train(example: str, settings: str) -> None:
    options = [f"--set={setting}" for setting in f"name=a train.steps=2 schedule.warmup_steps=1 {settings}".split()]
    for arguments in (
        ["train", str(EXAMPLES / example), "--fresh", *options],
        ["export", "a", "a.safetensors", "--pytorch"],
    ):
        subprocess.run([MUSTER, *arguments], capture_output=True, check=True)


def predict() -> None:
    print("| rows | rows/s | peak memory |\n|---|---|---|")
    train("digits/mlp.toml", "")
    lines = gzip.decompress((EXAMPLES / "digits/digits.csv.gz").read_bytes()).splitlines(keepends=True)
    for rows in (100_000, 1_000_000):
        Path("rows.csv").write_bytes(b"".join(islice(cycle(lines), rows)))
        command = ["time", "-f", "%e %M", MUSTER, "predict", "a", "rows.csv"]
        runs = [subprocess.run(command, capture_output=True, check=True) for _ in ROUNDS]
        assert all(run.stdout.count(b"\n") == rows + 1 for run in runs)
        seconds, kib = (median(float(run.stderr.split()[index]) for run in runs) for index in (-2, -1))
        print(f"| {rows:,} | {rows / seconds:,.0f} | {kib / 1024:.0f} MiB |", flush=True)


def muster_speed(threads: int) -> float:
    command = [MUSTER, "sample", "a.safetensors", "--json", f"--tokens={TOKENS}", f"--threads={threads}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as run:
        times = [time.perf_counter() for _ in run.stdout or []]
    return (TOKENS - 1) / (times[TOKENS - 1] - times[0])


@torch.inference_mode()
def torch_speed(model: torch.nn.Module, threads: int) -> float:
    torch.set_num_threads(threads)
    past: dict[int, object] = {}
    token = torch.tensor([10])
    times = []
    for _ in range(TOKENS):
        token = model(token, past)[-1].softmax(0).multinomial(1)
        times.append(time.perf_counter())
    return (TOKENS - 1) / (times[-1] - times[0])


def sample() -> None:
    print("| layers, width | threads | Muster, tokens/s | PyTorch | ratio |\n|---|---|---|---|---|")
    load = runpy.run_path(str(EXAMPLES / "pytorch/exported.py"))["load"]
    for layers, heads, width in ((3, 4, 96), (12, 12, 768)):
        sizes = f"model.layers={layers} model.heads={heads} model.width={width} model.context={TOKENS}"
        train("gpt2/job.toml", f"{sizes} train.global_batch_size=2 train.logical_shards=2 data.holdout=0.01")
        model, _ = load("a.safetensors")
        for threads in (1, 2):
            pairs = [(muster_speed(threads), torch_speed(model, threads)) for _ in ROUNDS]
            speeds = " | ".join(f"{median(side):,.0f}" for side in zip(*pairs, strict=True))
            print(f"| {layers}, {width} | {threads} | {speeds} | {median(a / b for a, b in pairs):.2f} |", flush=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ["MUSTER_STATE"] = folder
        predict()
        print()
        sample()
