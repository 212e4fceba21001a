"""The training loop of GRPO.

A shard does the work of one stock process: it generates its completions at once, scores them, and trains on them in
batches. It has whole groups, so it needs nothing from other shards, and any rank can compute it again after a failure.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from muster._adapter.overrides import overriding
from muster._adapter.splitting import Splitting
from muster._checks import duplicates
from muster._data.phases import create_source
from muster._data.sources import Source
from muster._loop.step import Step
from muster._state.experiment import numeric_settings
from muster.transformers import _trl
from muster.transformers._batches import plain_loader
from muster.transformers._history import is_timing
from muster.transformers._process import warn
from muster.transformers._setup import Setup
from muster.trl import _internals as internals
from muster.trl._grpo_data import GenerationBatch, prompt_seed, yield_generation_batches
from muster.trl._grpo_logs import GrpoEvaluator, get_table, set_table, step_metrics
from muster.trl._loop import TrlLoop

if TYPE_CHECKING:
    from muster.trl._grpo import GRPOTrainer

# The losses that are a mean over the tokens of a step, and those that are a mean over its batches.
TOKEN_LOSSES = ("dapo", "cispo", "vespo")
BATCH_LOSSES = ("grpo", "bnpo", "dr_grpo", "sapo", "luspo")


@dataclass
class Rollout:
    """The generation of one shard."""

    # One for each prompt.
    generators: list[torch.Generator]
    # Receives the tensors of each batch, before its forward pass.
    on_inputs: Callable[[dict[str, Any]], None]
    rewards: torch.Tensor = field(init=False)
    table: list[dict[str, Any]] = field(init=False)


class GrpoLoop(TrlLoop):
    """One call of ``GRPOTrainer.train``."""

    _evaluator_type = GrpoEvaluator

    def __init__(self, trainer: "GRPOTrainer", setup: Setup, resume: Any, ignore_keys: list[str] | None) -> None:
        # The number of equal parts of a step that different shards can compute.
        self._num_parts = setup.batching.default_shards
        if option := next(_whole_step_options(trainer), None):
            if min(self._num_parts, setup.num_shards) > 1:
                warn(
                    f"{option} needs all completions of a step, so one rank computes each step, and any others stand"
                    " by; change that option to use several ranks, or pass shards=1",
                    kind="speed",
                )
            self._num_parts = 1
        self._weighs_tokens = trainer.loss_type in TOKEN_LOSSES and self._num_parts > 1
        self._is_last_batch = False
        # The run averages the batches, so TRL must not divide their losses.
        trainer.current_gradient_accumulation_steps = 1
        super().__init__(trainer, setup, resume, ignore_keys)
        # Shards may get copies of one prompt, for which they generate different completions.
        self._run.warnings.topics.add(duplicates.TOPIC)

    def _settings(self) -> dict[str, Any]:
        generation = numeric_settings(self._args.generation_kwargs or {}, prefix="generation_kwargs.")
        return {**super()._settings(), **generation, "reward_funcs": self._trainer.reward_func_names}

    def _create_source(self) -> Source:
        batching = self._setup.batching
        with overriding(self._trainer, **{internals.loader_batch_size.name: batching.size // self._num_parts}):
            loader = plain_loader(self._trainer.get_train_dataloader())
        source = create_source(loader, self._args.seed, accumulate=self._num_parts, keep_whole=True)
        yield_generation_batches(source, batching, self._num_parts)
        return source

    def _splitting(self, step: Step) -> Splitting:
        return replace(super()._splitting(step), batches_per_step=self._num_parts)

    def _ends_step(self, step: Step) -> bool:
        return self._is_last_batch

    def _backward(self, step: Step, batch: GenerationBatch) -> None:
        trainer = self._trainer
        size = self._setup.batching.per_device
        num_batches = len(batch.rows) // size
        if batch.number == 0:
            self._begin_rollout(step, batch)
        rollout = self._rollout
        num_tokens = trainer.state.num_input_tokens_seen
        with (
            overriding(trainer, _rollout=rollout),
            overriding(trainer.args, steps_per_generation=num_batches, gradient_accumulation_steps=num_batches),
            overriding(trainer.state, num_input_tokens_seen=num_tokens),
        ):
            loss = trainer.training_step(self._setup.model, batch.rows, None)
            step.add(flos=0, input_tokens=trainer.state.num_input_tokens_seen - num_tokens)
        self._run.log(loss=loss)
        self._gather_metrics(step, num_rows=size)
        if batch.number == 0:
            rollout.table = get_table(trainer)
        # Each micro-batch may send only its share of the step's bytes.
        rows = slice(batch.number * size, (batch.number + 1) * size)
        step.gather(rewards=rollout.rewards[rows], table=rollout.table[rows])
        self._is_last_batch = batch.start + rows.stop == step.batch_size

    def _begin_rollout(self, step: Step, batch: GenerationBatch) -> None:
        trainer = self._trainer
        group = self._trainer.num_generations
        positions = range(batch.start // group, (batch.start + len(batch.rows)) // group)
        seeds = [prompt_seed(self._args.seed, trainer.state.global_step, position) for position in positions]
        generators = [torch.Generator(self._args.device).manual_seed(seed) for seed in seeds]
        self._rollout = Rollout(generators, partial(self._on_inputs, step, len(batch.rows)))
        internals.num_batches_used.set(trainer, 0)
        internals.generated_batches.set(trainer, None)
        set_table(trainer, [])

    def _on_inputs(self, step: Step, num_rows: int, inputs: dict[str, Any]) -> None:
        self._gather_metrics(step, num_rows)
        if self._weighs_tokens:
            # TRL divides the loss by the shard's mean number of tokens per batch.
            weight = int(inputs["num_items_in_batch"]) / self._args.steps_per_generation
            step.weigh(weight)
            step.add(loss_tokens=weight)

    def _gather_metrics(self, step: Step, num_rows: int) -> None:
        metrics = _trl.take_metrics(self._trainer, "train")
        step.gather(metrics=[(num_rows, {name: value for name, value in metrics.items() if not is_timing(name)})])

    def _count_metrics(self, step: Step) -> None:
        trainer = self._trainer
        means = self._run.means
        means.update(step_metrics(trainer, step.gathered["metrics"], step.gathered["rewards"]))
        if step.sums.get("loss_tokens") == 0:
            # All completions were masked.
            means["loss"] = 0.0
        if "policy_loss" in means and trainer.loss_type in TOKEN_LOSSES:
            # For these losses, TRL logs a batch's share of the step's loss.
            means["policy_loss"] /= self._setup.batching.num_batches
        self._progress.counters.add(means)
        internals.num_tokens.set(trainer, trainer.state.num_input_tokens_seen + step.sums["input_tokens"])
        set_table(trainer, step.gathered["table"])


def _whole_step_options(trainer: "GRPOTrainer") -> Iterator[str]:
    """Yield the options with which a shard's gradient would depend on the completions of other shards."""
    if trainer.multi_objective_aggregation != "sum_then_normalize":
        yield f"multi_objective_aggregation={trainer.multi_objective_aggregation!r}"
    if trainer.scale_rewards == "batch":
        yield "scale_rewards='batch'"
    if trainer.top_entropy_quantile < 1:
        yield "top_entropy_quantile"
    # These terms are means over batches, and a micro-batch has a single weight for its whole loss.
    if trainer.loss_type in TOKEN_LOSSES and trainer.entropy_coef:
        yield f"entropy_coef with loss_type={trainer.loss_type!r}"
    if trainer.loss_type in TOKEN_LOSSES and trainer.aux_loss_enabled:
        yield f"router_aux_loss_coef with loss_type={trainer.loss_type!r}"
