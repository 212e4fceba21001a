"""Connects the trainers of Transformers and Lightning to a recorder.

Like an adapted trainer in a check, a stock one ignores the checkpoint that it is told to resume from.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from ..imports import when_imported
from ..patches import Substitute, wrap
from .plan import ObserverPlan

if TYPE_CHECKING:
    from .recorder import Recorder


def install(plan: ObserverPlan) -> None:
    """Patch the frameworks when they are imported."""
    when_imported("transformers.trainer", partial(_patch_transformers, plan))
    for package in ("lightning.pytorch", "pytorch_lightning"):
        hooks = _LightningHooks(plan)
        when_imported(f"{package}.trainer.trainer", hooks.patch_trainer)
        when_imported(f"{package}.strategies.strategy", hooks.patch_strategy)


def _patch_transformers(plan: ObserverPlan, module: Any) -> None:
    def construct(original: Callable[..., None], trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        original(trainer, *args, **kwargs)
        _observe_transformers(plan, trainer)

    def train(
        original: Callable[..., Any], trainer: Any, resume_from_checkpoint: object = None, *args: Any, **kwargs: Any
    ) -> Any:
        return original(trainer, None, *args, **kwargs)

    _replace(module.Trainer, "__init__", construct)
    if plan.is_stock:
        _replace(module.Trainer, "train", train)


def _observe_transformers(plan: ObserverPlan, trainer: Any) -> None:
    """Patch the instance, because a subclass may override a method without calling the original."""

    @cache
    def recorder() -> Recorder:
        from .recorder import Recorder, TrainerView

        view = TrainerView(
            model=lambda: trainer.model,
            device=lambda: trainer.args.device,
            num_completed_steps=lambda: trainer.state.global_step,
            num_processes=lambda: trainer.args.world_size,
            loader=lambda: trainer.callback_handler.train_dataloader,
            transform=lambda batch: batch,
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
        when_imported("transformers.generation.utils", lambda it: _replace(it.GenerationMixin, "generate", generate))
        # The sandbox does not know every tracker that `report_to` can name.
        for callback in list(trainer.callback_handler.callbacks):
            if type(callback).__module__.startswith("transformers.integrations"):
                trainer.remove_callback(callback)
        original(*args, **kwargs)
        recorder().finish()

    _replace(trainer, "get_batch_samples", get_batch_samples)
    _replace(trainer, "training_step", training_step)
    if plan.is_stock:
        _replace(trainer, "_inner_training_loop", run_loop)


class _LightningHooks:
    """The hooks in one of Lightning's two packages."""

    def __init__(self, plan: ObserverPlan) -> None:
        self._plan = plan
        self._recorder: Recorder | None = None

    def patch_trainer(self, module: Any) -> None:
        _replace(module.Trainer, "fit", self._fit)

    def patch_strategy(self, module: Any) -> None:
        _replace(module.Strategy, "training_step", self._training_step)

    def _fit(self, original: Callable[..., None], trainer: Any, /, *args: Any, **kwargs: Any) -> None:
        from inspect import signature

        from .recorder import Recorder, TrainerView

        view = TrainerView(
            model=lambda: trainer.lightning_module,
            device=lambda: trainer.strategy.root_device,
            num_completed_steps=lambda: trainer.global_step,
            num_processes=lambda: trainer.world_size,
            loader=lambda: trainer.train_dataloader,
            transform=partial(_transfer_batch, trainer),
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


def _replace(owner: object, name: str, substitute: Substitute) -> None:
    setattr(owner, name, wrap(getattr(owner, name), substitute))
