"""The training loop and its state, extended with the losses, the evaluator and the model card."""

from dataclasses import replace
from typing import Any

from transformers import TrainerState

from muster._adapter.owners import Roots
from muster._internals import operators
from muster._loop.step import Step
from muster._types import Batch, StateDict
from muster.sentence_transformers._evaluation import EncoderEvaluator
from muster.sentence_transformers._losses import take_components
from muster.sentence_transformers._model_card import ModelCard
from muster.transformers._loop import Loop
from muster.transformers._process import warn
from muster.transformers._progress import Progress
from muster.transformers._setup import Preparation


class _Preparation(Preparation):
    def model_and_optimizer(self, max_steps: int) -> Any:
        trainer = self._trainer
        model = super().model_and_optimizer(max_steps)
        # The optimizer already has these parameters, so its checkpoints stay compatible with the stock trainer's.
        trainer._losses.freeze_guides(True)
        # `compute_loss` would insert a compiled model only on the ranks that compute a batch.
        for loss in trainer._losses.module:
            if getattr(loss, "model", model) is not model:
                trainer.override_model_in_loss(loss, model)
        trainer._model_card = ModelCard(trainer)
        return model


class _Progress(Progress):
    def extra_state(self) -> StateDict:
        trainer = self._trainer
        return {**super().extra_state(), "loss": trainer._losses.tensors(), "evaluators": trainer._model_card.names}

    def resume(self, loaded: TrainerState, extra_state: StateDict) -> None:
        super().resume(loaded, extra_state)
        self._trainer._model_card.rebuild(extra_state.get("evaluators", {}))
        saved = extra_state.get("loss", {})
        missing = []
        for name, tensor in self._trainer._losses.tensors().items():
            if name in saved and saved[name].shape == tensor.shape:
                tensor.detach().copy_(saved[name])
            elif tensor.requires_grad:
                missing.append(name.partition(".")[2])
        if missing:
            warn(
                f"the checkpoint lacks parameters of the loss, such as {missing[0]}, so they start over",
                kind="unknowable",
            )

    def _extend_roots(self, roots: Roots) -> Roots:
        losses = {f"loss {number}": loss for number, loss in enumerate(self._trainer._losses.module)}
        return replace(
            roots,
            callbacks={**roots.callbacks, **losses},
            parts=[*roots.parts, *losses.values()],
            ignored_types=(*roots.ignored_types, type(self._trainer.model.model_card_data)),
            # Matryoshka losses replace this method during each batch.
            ignored_keys=(*roots.ignored_keys, "forward"),
        )

    def _notes(self) -> dict[str, Any]:
        return {**super()._notes(), "evaluators": self._trainer._model_card.names}

    def _load_notes(self, notes: dict[str, Any]) -> None:
        super()._load_notes(notes)
        self._trainer._model_card.rebuild(notes.get("evaluators", {}))


class EncoderLoop(Loop):
    """One call of ``trainer.train``."""

    preparation_type = _Preparation
    _progress_type = _Progress
    _evaluator_type = EncoderEvaluator

    def _parts(self) -> list[object]:
        losses = self._trainer._losses
        # A second module adds a prefix to the names of exported tensors.
        return [*super()._parts(), losses.module] if losses.parameters or losses.tensors() else super()._parts()

    def _settings(self) -> dict[str, Any]:
        arguments = {name: getattr(self._args, name) for name in ("prompts", "router_mapping")}
        return {**super()._settings(), **arguments, **self._trainer._losses.settings}

    def _can_evaluate(self) -> bool:
        return super()._can_evaluate() or self._trainer.evaluator is not None

    def _backward(self, step: Step, batch: Batch) -> None:
        super()._backward(step, batch)
        self._run.log(**dict(take_components(self._trainer, "train")))

    def _clip_gradients(self, scale: float) -> float:
        # The stock trainer clips only the model's gradients.
        gradients = [parameter.grad for parameter in self._trainer._losses.parameters if parameter.grad is not None]
        if gradients and scale != 1:
            operators.scale_each(gradients, scale)
        return super()._clip_gradients(scale)

    def _record_evaluation(self, metrics: dict[str, float]) -> None:
        # An earlier call of `evaluate` leaves sums of zero batches, which `log` would report as NaN.
        self._trainer.accum_loss_components["eval"].clear()
        super()._record_evaluation(metrics)
        self._trainer._model_card.rebuild({})
