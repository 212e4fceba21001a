"""``GRPOTrainer``, and the checks of its options."""

import inspect
import math
import os
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import trl

from muster._adapter.overrides import overriding
from muster._adapter.refusals import reject
from muster._warnings import refusal_error
from muster.transformers._batches import Batching
from muster.trl import _internals as internals
from muster.trl._grpo_data import EpochSampler, GroupBatching, sampling_by_prompt
from muster.trl._grpo_loop import BATCH_LOSSES, TOKEN_LOSSES, GrpoLoop, Rollout
from muster.trl._trainers import TrlMixin

# These may keep state between steps, which a restarted rank would lack.
_UNSUPPORTED_ARGUMENTS = ("tools", "rollout_func", "environment_factory")
_UNSUPPORTED_OPTIONS = (
    "use_vllm",
    "use_transformers_paged",
    "use_transformers_continuous_batching",
    "use_adaptive_entropy",
    "log_completions_hub_repo",
)


class GRPOTrainer(TrlMixin, trl.GRPOTrainer):
    """A fault-tolerant ``trl.GRPOTrainer``, with the arguments of :class:`muster.transformers.TrainerMixin`.

    ``global_batch_size`` counts completions. Each shard generates and scores the whole groups of its own prompts.
    """

    _known_classes = (trl.GRPOTrainer,)
    _loop_type = GrpoLoop
    # Set while the loop computes a batch.
    _rollout: Rollout | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        internals.verify_grpo()
        arguments = {**inspect.signature(trl.GRPOTrainer).bind_partial(*args).arguments, **kwargs}
        reject(next((name for name in _UNSUPPORTED_ARGUMENTS if arguments.get(name)), None), "muster.trl")
        super().__init__(*args, **kwargs)
        cache = self.generation_config.cache_implementation or self.model.generation_config.cache_implementation
        # A static cache keeps the largest size that its process has needed, which affects rounding.
        if cache not in (None, "dynamic", "dynamic_full", "hybrid", "offloaded", "quantized"):
            reject(f"cache_implementation={cache!r}", "muster.trl")
        if internals.is_vision_model(self) and self.log_completions and self.log_multimodal:
            raise refusal_error("muster.trl does not support images in log_completions; set log_multimodal=False")

    def get_train_dataloader(self) -> Any:
        """Return a loader with one row per completion. The original repeats all rows of a step for each batch."""
        with overriding(self.args, steps_per_generation=1):
            return super().get_train_dataloader()

    def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate a batch. A reward function that applies to none of its rows is left out of the metrics."""
        output = super().prediction_step(*args, **kwargs)
        for values in internals.metrics(self)["eval"].values():
            if values and math.isnan(values[-1]):
                values.pop()
        return output

    def log(self, logs: dict[str, float], start_time: float | None = None) -> None:
        """Log metrics and completions. A process that has just restarted has no completions, and writes no table."""
        has_table = self.log_completions and bool(internals.completion_logs(self)["prompt"])
        if has_table and self.is_world_process_zero():
            os.makedirs(os.path.join(self.args.output_dir, "completions"), exist_ok=True)
        with overriding(self, log_completions=has_table):
            super().log(logs, start_time)

    def _choose_batching(self, args: trl.GRPOConfig) -> GroupBatching:
        batching = super()._choose_batching(args)
        reject(next(_option_problems(args, batching), None), "muster.trl")
        if batching.size % args.num_generations:
            raise refusal_error(
                f"the global batch size ({batching.size}) must be a multiple of num_generations"
                f" ({args.num_generations}); change {self._launch_mode.batch_option} or gradient_accumulation_steps"
            )
        args.generation_batch_size = batching.size
        args.steps_per_generation = batching.num_batches
        # Shards take whole groups of completions, and not the batches of one stock process each.
        return GroupBatching(**vars(replace(batching, num_replicas=1)), num_generations=args.num_generations)

    def _get_train_sampler(self, dataset: Any = None) -> Any:
        sampler = super()._get_train_sampler(dataset)
        return EpochSampler(sampler) if hasattr(sampler, "generator") else sampler

    def _get_eval_sampler(self, eval_dataset: Any) -> Any:
        # The run would seed the sampler's generator again, and so form other batches than the stock trainer.
        return list(super()._get_eval_sampler(eval_dataset))

    def _generate(self, prompts: list[Any]) -> Any:
        if self._rollout is None:
            return super()._generate(prompts)
        with sampling_by_prompt(self._rollout.generators, self.num_generations):
            return super()._generate(prompts)

    def _calculate_rewards(self, *args: Any, **kwargs: Any) -> Any:
        rewards = super()._calculate_rewards(*args, **kwargs)
        if self._rollout is not None:
            self._rollout.rewards = rewards
        return rewards

    def _prepare_inputs(self, generation_batch: Any) -> Any:
        inputs = super()._prepare_inputs(generation_batch)
        if self._rollout is not None:
            self._rollout.on_inputs(inputs)
        return inputs


def _option_problems(args: trl.GRPOConfig, batching: Batching) -> Iterator[str]:
    yield from (name for name in _UNSUPPORTED_OPTIONS if getattr(args, name, None))
    if args.loss_type not in TOKEN_LOSSES + BATCH_LOSSES:
        yield f"loss_type={args.loss_type!r}"
    if args.num_iterations != 1:
        yield f"num_iterations={args.num_iterations}, which reuses completions"
    if args.steps_per_generation != args.gradient_accumulation_steps and args.generation_batch_size != batching.size:
        yield (
            f"steps_per_generation={args.steps_per_generation} or generation_batch_size={args.generation_batch_size},"
            f" because each step generates its own {batching.size} completions"
        )
