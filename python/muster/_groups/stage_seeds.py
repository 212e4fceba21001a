"""Gives each pipeline stage its own random numbers, so that the stages' dropout masks are independent.

Only a stage's forward pass gets them. The rest of the loop may draw noise for the first stage's input and for the last
stage's target, which must be equal. Tensor-parallel members run the same stage, so their seeds stay equal too.
"""

from collections import Counter
from contextlib import ExitStack
from typing import Any

import torch

from muster._internals import sharding
from muster._random import seed_for


class StageSeeds:
    """Seeds the forward passes of ``torch.distributed.pipelining``."""

    def __init__(self) -> None:
        self.has_seeded = False
        self.reset()

    def reset(self) -> None:
        """Derive the seeds of stages and DTensors from the one that the loop has just set."""
        self._key = torch.initial_seed()
        self._num_passes: Counter[int] = Counter()
        sharding.reseed_dtensors()

    def install(self, patches: ExitStack) -> None:
        """Wrap the stages' forward pass until ``patches`` is closed."""
        patch = sharding.stage_forward_patch()
        if patch is None:
            return
        # A module hook would also count the pass with which each new process infers the shapes.
        original = patch.current()

        def forward_one_chunk(stage: Any, *args: Any, **kwargs: Any) -> Any:
            self.has_seeded = True
            self._num_passes[stage.stage_index] += 1
            number = self._num_passes[stage.stage_index]
            self._seed(number, stage.stage_index)
            output = original(stage, *args, **kwargs)
            self._seed(number)
            return output

        patches.enter_context(patch.installed(forward_one_chunk))

    def _seed(self, *keys: int) -> None:
        seed_for(self._key, *keys)
        sharding.reseed_dtensors()
