"""Turns on PyTorch's deterministic algorithms, which bitwise-identical results need on a GPU."""

import os

import torch

from muster._host.console import print_line
from muster._plan import launch_plan


def choose_determinism(*, by_argument: bool, computes_on_device: bool) -> bool:
    """Apply the job's setting, or else the program's. Returns whether results are meant to be reproducible."""
    by_job = launch_plan().keys.deterministic
    is_deterministic = by_argument if by_job is None else by_job
    # `muster bench` measures both ways.
    override = launch_plan().bench_settings.get("deterministic")
    if override is False:
        torch.use_deterministic_algorithms(False)
        torch.backends.cudnn.deterministic = False
    elif override or (is_deterministic and computes_on_device):
        _turn_on()
        if launch_plan().is_first and not launch_plan().is_trial:
            option = "--no-deterministic" if launch_plan().is_on_rank else "deterministic=False"
            print_line(
                "note: deterministic algorithms are on for bitwise-identical results; they can slow down attention,"
                f" and {option} turns them off"
            )
    return is_deterministic


def _turn_on() -> None:
    # The program may have chosen `warn_only` itself.
    if not torch.are_deterministic_algorithms_enabled():
        torch.use_deterministic_algorithms(True)
        # Filling costs a kernel per allocation, and affects only programs that read uninitialized memory.
        if settings := getattr(torch.utils, "deterministic", None):
            settings.fill_uninitialized_memory = False
    torch.backends.cudnn.benchmark = False
    # Transformers passes this to the flash-attn package, which ignores PyTorch's setting.
    os.environ.setdefault("FLASH_ATTENTION_DETERMINISTIC", "1")
