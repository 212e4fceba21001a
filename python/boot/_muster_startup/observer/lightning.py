"""Connects the trainer of Lightning to a recorder.

Like an adapted trainer in a check, a stock one ignores the checkpoint that its arguments name.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from ..imports import when_imported
from ..patches import replace
from .plan import ObserverPlan

if TYPE_CHECKING:
    from .recorder import Recorder


def install(plan: ObserverPlan) -> None:
    """Patch the framework when it is imported."""
    for package in ("lightning.pytorch", "pytorch_lightning"):
        hooks = _Hooks(plan)
        when_imported(f"{package}.trainer.trainer", hooks.patch_trainer)
        when_imported(f"{package}.strategies.strategy", hooks.patch_strategy)


class _Hooks:
    """The hooks in one of Lightning's two packages."""

    def __init__(self, plan: ObserverPlan) -> None:
        self._plan = plan
        self._recorder: Recorder | None = None

    def patch_trainer(self, module: Any) -> None:
        replace(module.Trainer, "fit", self._fit)

    def patch_strategy(self, module: Any) -> None:
        replace(module.Strategy, "training_step", self._training_step)

    def _fit(self, original: Callable[..., None], trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        from inspect import signature

        from . import loaders
        from .recorder import Recorder, TrainerView

        view = TrainerView(
            model=lambda: trainer.lightning_module,
            device=lambda: trainer.strategy.root_device,
            num_completed_steps=lambda: trainer.global_step,
            num_processes=lambda: trainer.world_size,
            examine_data=lambda: loaders.examine(trainer.train_dataloader, partial(_transfer_batch, trainer)),
        )
        self._recorder = Recorder(self._plan, view)
        if not self._plan.is_stock:
            original(trainer, *args, **kwargs)
            return
        if getattr(trainer.strategy, "_start_method", "popen") != "popen":
            self._recorder.give_up("the trainer's strategy spawns its own processes; use strategy='ddp'")
        call = signature(original).bind(trainer, *args, **kwargs)
        call.arguments["ckpt_path"] = None
        original(*call.args, **call.kwargs)
        self._recorder.finish()

    def _training_step(self, original: Callable[..., Any], strategy: Any, batch: Any, /, *args: Any) -> Any:
        assert self._recorder is not None, "only `fit` trains"
        batch = self._recorder.take_batch(batch)
        with self._recorder.computing():
            output = original(strategy, batch, *args)
        self._recorder.record_loss(output.get("loss") if isinstance(output, Mapping) else output)
        return output


def _transfer_batch(trainer: Any, batch: Any) -> Any:
    """Run Lightning's hooks between the loader and ``training_step``, which may augment the batch."""
    batch = trainer.precision_plugin.convert_input(batch)
    batch = trainer.lightning_module._on_before_batch_transfer(batch)
    return trainer.strategy.batch_to_device(batch)
