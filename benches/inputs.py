"""Measure the cost of recording a program's inputs, as ratios of interleaved runs with and without the record.

PYTHONPATH=python python benches/inputs.py MUSTER [ROUNDS]

One program is a Transformers trainer, up to its first step. The other opens 256 JPEG files of 64 by 64 pixels in each
step. Its first steps add files to the record, and the later ones are past the limit.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from report.tables import format_header, format_row

BATCH_SIZE = 256
NUM_STEPS = 24
# The steps in which all files are still recorded. The first one also warms up.
RECORDING_STEPS = slice(1, 7)
LATER_STEPS = slice(9, None)

PLAN_VARIABLE = "MUSTER_PROGRAM_PLAN"


def start(variant: str, program: str) -> None:
    """Replace this process with a program, whose plan has no record in the variant ``off``."""
    plan = json.loads(os.environ[PLAN_VARIABLE])
    if variant == "off":
        plan["inputs"] = None
    os.environ[PLAN_VARIABLE] = json.dumps(plan)
    os.execv(sys.executable, [sys.executable, __file__, program, str(time.monotonic())])


def trainer(started_at: float) -> dict[str, float]:
    import torch
    from muster.transformers import Trainer
    from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments

    times = {}

    class Clock(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *_: Any, **__: Any) -> None:
            times["a trainer's start"] = time.monotonic() - started_at

    model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_embd=16, n_layer=1, n_head=1))
    samples = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 8
    arguments = TrainingArguments("output", max_steps=1, report_to=[], save_strategy="no", use_cpu=True)
    Trainer(model=model, args=arguments, train_dataset=samples, callbacks=[Clock()]).train()
    return times


def images() -> dict[str, float]:
    import muster
    import numpy
    import torch
    from PIL import Image

    # The time in `open`, by step.
    opening = [0.0]

    class Images:
        def __len__(self) -> int:
            return BATCH_SIZE * NUM_STEPS

        def __getitem__(self, index: int) -> torch.Tensor:
            started_at = time.monotonic()
            with open(f"images/{index}.jpg", "rb") as file:
                opening[-1] += time.monotonic() - started_at
                image = Image.open(file)
                return torch.from_numpy(numpy.array(image)).permute(2, 0, 1) / 255

    model = torch.nn.Sequential(torch.nn.Conv2d(3, 16, 3), torch.nn.ReLU(), torch.nn.Conv2d(16, 16, 3, stride=2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    durations = []
    previous = time.monotonic()
    for step in muster.Run(model, optimizer).steps(Images(), batch_size=BATCH_SIZE, epochs=1):
        for batch in step:
            model(batch).mean().backward()
        optimizer.step()
        now = time.monotonic()
        durations.append(now - previous)
        previous = now
        opening.append(0.0)
    return {
        "a step whose files are recorded": median(durations[RECORDING_STEPS]),
        "its 256 calls of open": median(opening[RECORDING_STEPS]),
        "a later step": median(durations[LATER_STEPS]),
        "its own 256 calls of open": median(opening[LATER_STEPS]),
    }


def write_images(folder: Path) -> None:
    import numpy
    from PIL import Image

    folder.mkdir()
    generator = numpy.random.default_rng(0)
    for index in range(BATCH_SIZE * NUM_STEPS):
        Image.fromarray(generator.integers(256, size=(64, 64, 3), dtype=numpy.uint8)).save(folder / f"{index}.jpg")


def measure(muster: str, folder: Path, variant: str, program: str) -> dict[str, float]:
    options = ["--fresh", "--shards=1", "--detect-ms=20000", f"--name={program}", f"--state={folder / 'state'}"]
    # With -S, the launcher itself does not load the boot package.
    launcher = [sys.executable, "-S", os.path.abspath(__file__), "start", variant, program]
    command = [muster, "run", *options, "--", *launcher]
    output = subprocess.run(command, cwd=folder / "project", capture_output=True, text=True, check=True).stdout
    (line,) = (line for line in output.splitlines() if line.startswith("times "))
    times: dict[str, float] = json.loads(line.removeprefix("times "))
    return times


def main(muster: str, num_rounds: str = "7") -> None:
    os.environ["PYTHONPATH"] = str(Path(__file__).resolve().parents[1] / "python")
    pairs: dict[str, list[tuple[float, float]]] = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "project").mkdir()
        write_images(folder / "project" / "images")
        for number in range(int(num_rounds)):
            variants = ("off", "on") if number % 2 else ("on", "off")
            for program in ("trainer", "images"):
                times = {variant: measure(os.path.abspath(muster), folder, variant, program) for variant in variants}
                for part, seconds in times["off"].items():
                    pairs.setdefault(part, []).append((seconds, times["on"][part]))
    print(format_header("part", "without the record, ms", "added, ms", "median ratio", "lowest", "highest"))
    for part, measured in pairs.items():
        ratios = [on / off for off, on in measured]
        without_ms = 1000 * median(off for off, _ in measured)
        added_ms = 1000 * median(on - off for off, on in measured)
        shown = (f"{ratio:.2f}" for ratio in (median(ratios), min(ratios), max(ratios)))
        print(format_row(part, f"{without_ms:.1f}", f"{added_ms:.1f}", *shown))


if __name__ == "__main__":
    if sys.argv[1] == "start":
        start(*sys.argv[2:])
    elif sys.argv[1] == "trainer":
        print("\ntimes", json.dumps(trainer(started_at=float(sys.argv[2]))))
    elif sys.argv[1] == "images":
        print("\ntimes", json.dumps(images()))
    else:
        main(*sys.argv[1:])
