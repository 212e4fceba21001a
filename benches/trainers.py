"""Measures the first step, the later steps and the memory of the trainer adapters, in one process.

    python benches/trainers.py transformers|lightning tiny|large [--rounds N] [--baseline FOLDER]

It compares the stock trainer, the adapter, and the adapter without its measurement of split batches. They take turns
step by step, so that the machine's noise affects them alike, and their CPU time is measured.
`--baseline` adds the adapter of another checkout's `python` folder. The model is a GPT-2 with random weights.
"""

import argparse
import importlib
import json
import os
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

BATCH_SIZE = 8


class Size(NamedTuple):
    width: int
    num_tokens: int
    num_steps: int


SIZES = {"tiny": Size(width=16, num_tokens=8, num_steps=60), "large": Size(width=256, num_tokens=256, num_steps=4)}


def train(framework: str, size: Size, is_stock: bool) -> dict[str, float]:
    """Train in this process, and return the measurements."""
    import torch
    import transformers
    from torch.optim.optimizer import register_optimizer_step_post_hook

    trainer_class = importlib.import_module(framework if is_stock else f"muster.{framework}").Trainer
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=4 * size.width, n_embd=size.width, n_layer=4, n_head=4)
    model = transformers.GPT2LMHeadModel(config)
    tokens = torch.randint(config.vocab_size, (BATCH_SIZE * size.num_steps, size.num_tokens))
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    # The start of the first forward pass, and the end of each update after it.
    times: list[float] = []

    def on_update(*_: Any) -> None:
        times.append(time.process_time())
        # Wait for this variant's next turn.
        os.kill(os.getpid(), signal.SIGSTOP)

    def on_forward(*_: Any) -> None:
        if not times:
            times.append(time.process_time())
            register_optimizer_step_post_hook(on_update)

    model.register_forward_pre_hook(on_forward)
    fit = fit_transformers if framework == "transformers" else fit_lightning
    fit(trainer_class, model, rows)
    first, *later = (1000 * (end - start) for start, end in pairwise(times))
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return {"first step, ms": first, "later step, ms": statistics.median(later), "peak memory, MiB": peak_mib}


def fit_transformers(trainer_class: Any, model: Any, rows: list[Any]) -> None:
    from transformers import TrainingArguments

    quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True}
    args = TrainingArguments("out", per_device_train_batch_size=BATCH_SIZE, num_train_epochs=1, use_cpu=True, **quiet)
    trainer_class(model, args, train_dataset=rows).train()


def fit_lightning(trainer_class: Any, model: Any, rows: list[Any]) -> None:
    import lightning
    import torch

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> Any:
            return self.model(**batch).loss

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), 1e-4)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    loader = torch.utils.data.DataLoader(rows, BATCH_SIZE)  # type: ignore[arg-type, var-annotated]
    trainer_class(max_epochs=1, accelerator="cpu", **quiet).fit(Module(), loader)


def run_in_turns(command: list[str], environments: dict[str, dict[str, str]]) -> dict[str, dict[str, float]]:
    """Run one step of each variant in turn, and return their measurements."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        children = {}
        for name, environment in environments.items():
            children[name] = subprocess.Popen([*command, name], cwd=folder, env=environment, stdout=subprocess.PIPE)
            stack.callback(children[name].kill)
        while running := [child for child in children.values() if child.poll() is None]:
            for child in running:
                os.kill(child.pid, signal.SIGCONT)
                os.waitid(os.P_PID, child.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        if any(child.returncode for child in children.values()):
            sys.exit("a variant has failed; see its output above")
        return {name: json.loads(child.communicate()[0].splitlines()[-1]) for name, child in children.items()}


def compare(args: argparse.Namespace) -> None:
    """Print each variant's medians, and the median of its ratios to the adapter in the same round."""
    shared = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).resolve().parents[1] / "python")}
    variants = {"adapter": {}, "stock": {}, "unmeasured": {"MUSTER_MEASURE_SPLIT": "0"}}
    if args.baseline:
        variants["baseline"] = {"PYTHONPATH": str(args.baseline.resolve())}
    command = [sys.executable, os.path.abspath(__file__), args.framework, args.size, "--variant"]
    environments = {name: shared | variables for name, variables in variants.items()}
    all_rounds = [run_in_turns(command, environments) for _ in range(args.rounds)]
    results = {name: [each[name] for each in all_rounds] for name in variants}
    for name, rounds in results.items():
        for key in rounds[0]:
            ratio = statistics.median(
                own[key] / other[key] for own, other in zip(rounds, results["adapter"], strict=True)
            )
            print(f"{name:12}{key:18}{statistics.median(each[key] for each in rounds):10.1f}  {ratio:.2f} x adapter")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("framework", choices=["transformers", "lightning"])
    parser.add_argument("size", choices=SIZES)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--baseline", type=Path)
    parser.add_argument("--variant", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.variant:
        print(json.dumps(train(arguments.framework, SIZES[arguments.size], is_stock=arguments.variant == "stock")))
    else:
        compare(arguments)
