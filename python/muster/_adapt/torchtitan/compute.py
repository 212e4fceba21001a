"""The inner loop, which takes the place of ``TrainingEngine.forward_backward``."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torchtitan.components.loss import combine_loss_metrics
from torchtitan.distributed.utils import dist_sum_tensor
from torchtitan.training_engine import ForwardBackwardResult

import muster
from muster._adapt.torchtitan.data import as_tensors, count_tokens
from muster._adapt.torchtitan.support import refuse

# The buffers to which a forward pass only adds. With several shards, Muster refuses a change to any other.
_COUNTERS = ("tokens_per_expert_E", "required_bias_histogram_EB", "instance_acc")


def counters_of(parts: list[nn.Module]) -> list[Tensor]:
    return [buffer for part in parts for name, buffer in part.named_buffers() if name.rpartition(".")[2] in _COUNTERS]


class Computed(NamedTuple):
    """The outcome of a step's forward and backward passes on one member."""

    # The loss and its metrics cover this member's slice of every shard. The FLOPs are those that it has computed.
    result: ForwardBackwardResult
    # The largest mean loss of those slices.
    max_loss: float
    # The number of slices that this process has computed.
    num_slices: int


def compute(
    run: muster.Run, step: muster.Step, engine: Any, forward_backward: Callable[..., Any], length: int
) -> Computed:
    """Compute this group's shards with the stock ``forward_backward``. A slice has ``length`` micro-batches."""
    context = engine.parallelism_context
    group_length = engine.config.parallelism.num_pp_microbatches if context.pp_enabled else 1
    # Members with the same slice have different losses under context and pipeline parallelism.
    key = f"member {torch.distributed.get_rank()}"
    totals = as_tensors(step.counts)
    num_flops = 0
    num_slices = 0
    num_seen = engine.ntokens_seen
    for work in step:
        microbatches = work.microbatches
        if len(microbatches) < length:
            refuse("a data loader that ends", "make it repeat, or lower training.steps")
        result = forward_backward(
            microbatch_groups=[microbatches[at : at + group_length] for at in range(0, length, group_length)],
            global_loss_token_counts=totals["loss_token_counts"],
            global_routing_token_counts=totals["routing_token_counts"],
        )
        if engine.pp_has_last_stage:
            loss = result.loss
            run.log(loss=dist_sum_tensor(loss, context.get_mesh("cp")) if context.cp_enabled else loss)
        metrics = combine_loss_metrics(each for group in result.loss_metrics for each in group)
        share = _main_count(count_tokens(work)) / max(1, _main_count(step.counts))
        step.gather(**{key: [(float(result.loss), share, metrics)]})
        num_flops += result.num_flops
        num_slices += 1

    # Like a stock process, this one counts the tokens of one slice, whatever it has computed.
    engine.ntokens_seen = num_seen + length * (
        engine.config.training.num_tokens_per_microbatch_per_dp_rank // context.cp
    )
    slices = step.gathered[key]
    engine.loss = torch.tensor(sum(loss for loss, _, _ in slices), dtype=torch.float32, device=engine.device)
    metrics = combine_loss_metrics(each for _, _, each in slices)
    on_device = {name: value.to(engine.device) for name, value in metrics.items()}
    max_loss = max((loss / share for loss, share, _ in slices if share), default=0.0)
    return Computed(ForwardBackwardResult(engine.loss, [[on_device]], num_flops), max_loss, num_slices)


def _main_count(counts: dict[str, int]) -> int:
    return int(as_tensors(counts)["loss_token_counts"].reshape(-1)[0])
