"""Compare a recommender with sparse embedding tables under muster.Run with the plain loop and with DDP over gloo.

PYTHONPATH=python python benches/recommender.py MUSTER [TURNS]

The jobs alternate as described in `turns.py`, after every ten updates. Their memory is measured in separate runs, from
the launch to the end of the last checkpoint.
"""

import os
import subprocess
import sys
import tempfile
import time
from itertools import islice

import torch
import turns
from report.allocator import allocator_variables
from report.tables import Spread, format_header, format_row
from step_reports import report_steps
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset

TABLE_MB = (128, 1300)
BUFFER_MB = 128
NUM_TABLES = 4
WIDTH = 64
IDS_PER_BAG = 2
BATCH_PER_RANK = 512
UPDATES_PER_TURN = 10
MAX_STEPS = 20_000
NUM_MEMORY_STEPS = 50

Batch = tuple[Tensor, Tensor]


class Clicks(Dataset[Batch]):
    """Uniform ids, which repeat less than real ones, so that a step touches as many rows as possible."""

    def __init__(self, num_rows: int) -> None:
        self.ids = torch.randint(num_rows, (1 << 18, NUM_TABLES, IDS_PER_BAG))
        self.labels = torch.rand(len(self.ids), 1).round()

    def __len__(self) -> int:
        return len(self.ids)

    def __getitems__(self, indices: list[int]) -> Batch:
        rows = torch.tensor(indices)
        return self.ids[rows], self.labels[rows]


class Recommender(nn.Module):
    features: Tensor

    def __init__(self, num_rows: int, num_feature_rows: int) -> None:
        super().__init__()
        self.tables = nn.ModuleList(
            nn.EmbeddingBag(num_rows, WIDTH, mode="sum", sparse=True) for _ in range(NUM_TABLES)
        )
        self.register_buffer("features", torch.randn(num_feature_rows, WIDTH))
        hidden = [nn.Linear((NUM_TABLES + 1) * WIDTH, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU()]
        self.head = nn.Sequential(*hidden, nn.Linear(512, 1))

    def forward(self, ids: Tensor) -> Tensor:
        bags = [table(ids[:, number]) for number, table in enumerate(self.tables)]
        logits: Tensor = self.head(torch.cat([*bags, self.features[ids[:, 0, 0] % len(self.features)]], 1))
        return logits


def collate(batch: Batch) -> Batch:
    return batch


def train(system: str, num_ranks: int, table_mb: int, buffer_mb: int, num_steps: int) -> None:
    torch.manual_seed(0)
    num_rows = table_mb * 10**6 // (4 * WIDTH * NUM_TABLES)
    model = Recommender(num_rows, num_feature_rows=max(1, buffer_mb * 10**6 // (4 * WIDTH)))
    optimizer = torch.optim.Adagrad(model.parameters(), 0.01)
    if os.path.exists("steps"):
        report_steps(model, updates_per_step=UPDATES_PER_TURN)
    batch_size = BATCH_PER_RANK * (num_ranks if system == "muster" else 1)
    data = Clicks(num_rows)
    torch.manual_seed(int(os.environ.get("RANK", "0")) if system == "ddp" else 0)
    loader = DataLoader(data, batch_size, shuffle=True, collate_fn=collate)  # type: ignore[arg-type]
    if system == "muster":
        import muster

        for step in muster.Run(model, optimizer).steps(loader, count=num_steps):
            for ids, labels in step:
                functional.binary_cross_entropy_with_logits(model(ids), labels).backward()
            optimizer.step()
        return
    module: nn.Module = model
    if system == "ddp":
        torch.distributed.init_process_group("gloo")
        module = nn.parallel.DistributedDataParallel(model, broadcast_buffers=False, gradient_as_bucket_view=True)
    for ids, labels in islice((batch for _ in range(num_steps) for batch in loader), num_steps):
        optimizer.zero_grad()
        functional.binary_cross_entropy_with_logits(module(ids), labels).backward()
        optimizer.step()


def command(binary: str | None, num_ranks: int, table_mb: int, buffer_mb: int = 0, steps: int = MAX_STEPS) -> list[str]:
    """Return the command of Muster's job, or without `binary`, that of PyTorch's."""
    arguments = list(map(str, (num_ranks, table_mb, buffer_mb, steps)))
    if binary:
        # A suspended rank sends no heartbeats.
        options = [f"--nproc={num_ranks}", "--detect-ms=20000"]
        return [binary, "run", *options, "--", sys.executable, __file__, "muster", *arguments]
    launcher = [sys.executable, __file__, "plain"] if num_ranks == 1 else [*turns.TORCHRUN, __file__, "ddp"]
    return [*launcher, *arguments]


def peak_bytes(arguments: list[str]) -> int:
    peak = 0
    with tempfile.TemporaryDirectory() as folder:
        paths = os.pathsep.join(map(os.path.abspath, os.environ.get("PYTHONPATH", "").split(os.pathsep)))
        variables = os.environ | allocator_variables() | {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1"}
        variables["MUSTER_STATE"] = f"{folder}/state"
        with subprocess.Popen(arguments, cwd=folder, env=variables, stdout=sys.stderr) as process:
            while process.poll() is None:
                peak = max(peak, turns.host_bytes(process.pid))
                time.sleep(0.05)
    if process.returncode:
        sys.exit(f"{arguments} failed")
    return peak


def main() -> None:
    binary = os.path.abspath(sys.argv[1])
    num_turns = int(sys.argv[2]) if len(sys.argv) > 2 else 50
    columns = ("Muster, ms", "PyTorch, ms", "speedup", "step time / that of the first row", "peak memory / PyTorch's")
    print(format_header("ranks", "model", *columns))
    for num_ranks in (1, 2):
        models = [(table_mb, 0) for table_mb in TABLE_MB] + [(TABLE_MB[0], BUFFER_MB)]
        rows: list[list[str]] = []
        commands = [command(system, num_ranks, *model) for model in models for system in (binary, None)]
        with turns.run_in_turns(commands, num_turns, num_ranks) as jobs:
            for muster, stock in zip(jobs[::2], jobs[1::2], strict=True):
                growth = Spread.of_ratio(muster.times(), jobs[0].times())
                rows.append([*turns.comparison(muster, stock, UPDATES_PER_TURN), str(growth) if rows else ""])
        for (table_mb, buffer_mb), cells in zip(models, rows, strict=True):
            own, other = (
                peak_bytes(command(system, num_ranks, table_mb, buffer_mb, NUM_MEMORY_STEPS))
                for system in (binary, None)
            )
            name = f"tables of {table_mb} MB" + (f", constant buffer of {buffer_mb} MB" if buffer_mb else "")
            print(format_row(num_ranks, name, *cells, f"{own / other:.2f}"), flush=True)


if __name__ == "__main__":
    if sys.argv[1] in ("plain", "ddp", "muster"):
        train(sys.argv[1], *map(int, sys.argv[2:]))
    else:
        main()
