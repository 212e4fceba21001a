"""Connects the trainer of Transformers to a recorder.

Like an adapted trainer in a check, a stock one ignores the checkpoint that its arguments name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from ..imports import when_imported
from ..patches import replace
from .plan import ObserverPlan

if TYPE_CHECKING:
    from .recorder import Recorder


def install(plan: ObserverPlan) -> None:
    """Patch the framework when it is imported."""
    when_imported("transformers.trainer", partial(_patch, plan))


def _patch(plan: ObserverPlan, module: Any) -> None:
    def construct(original: Callable[..., None], trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        original(trainer, *args, **kwargs)
        _observe(plan, trainer)

    def train(
        original: Callable[..., Any], trainer: Any, resume_from_checkpoint: object = None, *args: Any, **kwargs: Any
    ) -> Any:
        return original(trainer, None, *args, **kwargs)

    replace(module.Trainer, "__init__", construct)
    if plan.is_stock:
        replace(module.Trainer, "train", train)


def _observe(plan: ObserverPlan, trainer: Any) -> None:
    """Patch the instance, because a subclass may override a method without calling the original."""

    @cache
    def recorder() -> Recorder:
        from . import loaders
        from .recorder import Recorder, TrainerView

        view = TrainerView(
            model=lambda: trainer.model,
            device=lambda: trainer.args.device,
            num_completed_steps=lambda: trainer.state.global_step,
            num_processes=lambda: trainer.args.world_size,
            examine_data=lambda: loaders.examine(trainer.callback_handler.train_dataloader, lambda batch: batch),
        )
        return Recorder(plan, view)

    # The trainer counts a batch's labels here, so a later replacement of the batch would get a wrong weight.
    def get_batch_samples(original: Callable[..., Any], batches: Iterator[Any], /, *args: Any, **kwargs: Any) -> Any:
        return original(map(recorder().take_batch, batches), *args, **kwargs)

    def training_step(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with recorder().computing():
            return original(*args, **kwargs)

    def generate(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if recorder().is_computing:
            recorder().give_up("the trainer generates its samples, for which --adapt draws other random numbers")
        return original(*args, **kwargs)

    def run_loop(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        when_imported("transformers.generation.utils", lambda it: replace(it.GenerationMixin, "generate", generate))
        # The sandbox does not know every tracker that `report_to` can name.
        for callback in list(trainer.callback_handler.callbacks):
            if type(callback).__module__.startswith("transformers.integrations"):
                trainer.remove_callback(callback)
        original(*args, **kwargs)
        recorder().finish()

    replace(trainer, "get_batch_samples", get_batch_samples)
    replace(trainer, "training_step", training_step)
    if plan.is_stock:
        replace(trainer, "_inner_training_loop", run_loop)
