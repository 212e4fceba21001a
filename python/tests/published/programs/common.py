"""The parts that the programs share. Each program uses a library as its quickstart does, with a tiny model."""

import json
import os
import signal
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

# Two processes on CPUs, without any output.
LIGHTNING = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "enable_progress_bar": False, "logger": False}
WORDS = [f"w{number}" for number in range(40)]

_updates = []


def _kill_once(*_):
    """Kill the first rank in its third update, if the file ``crash`` exists."""
    _updates.append(None)
    is_first = json.loads(os.environ.get("MUSTER_PROGRAM_PLAN", "{}")).get("is_first")
    if len(_updates) == 3 and is_first and os.path.exists("crash"):
        os.remove("crash")
        os.kill(os.getpid(), signal.SIGKILL)


register_optimizer_step_pre_hook(_kill_once)


def save(model):
    """Write the trained parameters. All stock processes have the same."""
    partial = Path(f"weights.{os.getpid()}")
    torch.save({name: value.detach() for name, value in model.named_parameters()}, partial)
    partial.replace("weights.pt")


def sentence(number):
    return " ".join(WORDS[(number * 7 + offset * (number % 5 + 1)) % len(WORDS)] for offset in range(6))
