"""Connects torchtitan's ``TrainingEngine`` to a recorder.

An adapted program calls the stock ``forward_backward`` for each shard, so one hook sees the micro-batches of both runs.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from ..patches import patch
from ..plan import LaunchPlan
from .plan import ObserverPlan

if TYPE_CHECKING:
    from .recorder import Recorder
    from .samples import Sample

_MODULE = "torchtitan.training_engine"


def hide_checkpoints(launch: LaunchPlan) -> None:
    """Give each run of a check an empty folder for checkpoints, because torchtitan would resume from the newest one."""
    patch(_MODULE, {"TrainingEngine.__init__": partial(_construct, f"check-{launch.submission_id}")})


def install(plan: ObserverPlan) -> None:
    """Patch the framework when it is imported."""
    hooks = _Hooks(plan)
    substitutes = {
        "TrainingEngine._initialize_model": hooks.initialize_model,
        "TrainingEngine.forward_backward": hooks.forward_backward,
    }
    patch(_MODULE, substitutes)


def _construct(folder: str, original: Callable[..., None], engine: Any, /, config: Any, **options: Any) -> None:
    if config.checkpointer is not None:
        # This is below the output folder, and so in the sandbox, even if the recipe saves to a bucket.
        config.checkpointer.folder = folder
        config.checkpointer.load_step = -1
    original(engine, config, **options)


class _Hooks:
    """The hooks in one process's engine."""

    def __init__(self, plan: ObserverPlan) -> None:
        self._plan = plan
        self._recorder: Recorder | None = None

    def initialize_model(self, original: Callable[..., None], engine: Any, /, **options: Any) -> None:
        """Start all runs from the random weights of the first stock run, because they depend on the layout.

        An initial checkpoint is loaded later, so a failure to load it still makes a difference.
        """
        from torch.distributed import checkpoint

        original(engine, **options)
        parameters = chain.from_iterable(part.named_parameters() for part in engine.model_parts)
        weights = {name: parameter.detach() for name, parameter in parameters}
        folder = os.path.join(self._plan.batches_folder, "weights")
        if self._plan.is_stock and not self._plan.varies_noise:
            checkpoint.save(weights, checkpoint_id=folder)
        else:
            checkpoint.load(weights, checkpoint_id=folder)

    def forward_backward(self, original: Callable[..., Any], engine: Any, /, **options: Any) -> Any:
        if self._recorder is None:
            self._recorder = self._create_recorder(engine)
        for micro_batch in chain.from_iterable(options["microbatch_groups"]):
            self._recorder.take_batch(micro_batch)
        with self._recorder.computing():
            return original(engine, **options)

    def _create_recorder(self, engine: Any) -> Recorder:
        from torch import nn

        from .recorder import Recorder, TrainerView

        parts = engine.model_parts
        # An initial checkpoint may include a step.
        first_step = engine.num_completed_steps
        view = TrainerView(
            model=lambda: parts[0] if len(parts) == 1 else nn.ModuleList(parts),
            device=lambda: engine.device,
            num_completed_steps=lambda: engine.num_completed_steps - first_step,
            num_processes=lambda: engine.parallelism_context.world_size,
            # The adapter opens the stock ranks' own loaders, so nothing excuses other samples.
            examine_data=lambda: {"variation": None},
            describe_batch=_describe_micro_batch,
            num_stages=engine.parallelism_context.pp,
        )
        return Recorder(self._plan, view)


def _describe_micro_batch(micro_batch: Any) -> list[Sample]:
    """Return one sample, because a micro-batch is one packed sequence."""
    from .samples import describe_sample

    return [describe_sample(micro_batch.as_input_dict())]
