"""TRL's private names. Those of one trainer are verified when that trainer is used."""

from typing import Any

import trl

from muster._internals.library import Field, Library
from muster.transformers._internals import TRL

metrics: Field[dict[str, dict[str, list[float]]]] = TRL.field("_metrics", of=trl.SFTTrainer)
num_tokens: Field[float] = TRL.field("_total_train_tokens", of=trl.SFTTrainer)
dataset_fingerprint: Field[str] = Library("datasets").field("_fingerprint")

# The fields of `GRPOTrainer`.
completion_logs: Field[dict[str, Any]] = TRL.field("_logs")
is_vision_model: Field[bool] = TRL.field("_is_vlm")
num_batches_used: Field[int] = TRL.field("_step")
generated_batches: Field[list[object] | None] = TRL.field("_buffered_inputs")
loader_batch_size: Field[int] = TRL.field("_train_batch_size")


def verify_grpo() -> None:
    """Verify the fields of ``GRPOTrainer``, and the methods that Muster overrides."""
    overridden = ("_get_train_sampler", "_get_eval_sampler", "_generate", "_calculate_rewards", "_prepare_inputs")
    TRL.require(trl.GRPOTrainer, *overridden)
    for field in (completion_logs, is_vision_model, num_batches_used, generated_batches, loader_batch_size):
        TRL.require_fields(trl.GRPOTrainer, field.name)


def verify_precomputing(stock_trainer: type) -> None:
    """Verify the method that Muster overrides for ``precompute_ref_log_probs``."""
    TRL.require(stock_trainer, "_precompute_ref_logps")
