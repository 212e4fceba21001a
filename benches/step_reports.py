"""The part of `turns.py` that runs in a training script."""

import os
from collections.abc import Callable

from step_profile import PROFILE_VARIABLE, StepProfile
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook


def report_steps(
    first_layer: nn.Module, on_step: Callable[[int], None] = lambda step: None, updates_per_step: int = 1
) -> None:
    """After each step, write its number and this rank's number of input values to the pipe ``steps``."""
    pipe = os.open("steps", os.O_WRONLY)
    profiled_system = os.environ.get(PROFILE_VARIABLE)
    profile = StepProfile(profiled_system) if profiled_system else None
    num_updates = 0
    num_inputs = 0

    def count(module: nn.Module, inputs: tuple[Tensor]) -> None:
        nonlocal num_inputs
        num_inputs += inputs[0].numel()

    def report(*_: object) -> None:
        nonlocal num_updates, num_inputs
        # Before training, Muster steps a copy of the optimizer to find its state.
        if num_inputs == 0:
            return
        num_updates += 1
        step, remainder = divmod(num_updates, updates_per_step)
        if remainder == 0:
            on_step(step)
            if profile:
                profile.end_step()
            os.write(pipe, f"{step} {num_inputs}\n".encode())
            num_inputs = 0

    first_layer.register_forward_pre_hook(count)
    register_optimizer_step_post_hook(report)
