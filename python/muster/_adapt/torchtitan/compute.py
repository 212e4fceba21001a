"""The inner loop, which takes the place of ``TrainingEngine.forward_backward``."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torchtitan.components.loss import combine_loss_metrics
from torchtitan.distributed.utils import dist_sum_tensor
from torchtitan.training_engine import ForwardBackwardResult

import muster
from muster._adapt.torchtitan.data import Slices, as_tensors, count_tokens
from muster._adapt.torchtitan.support import refuse

# The buffers to which a forward pass only adds. With several shards, Muster refuses a change to any other.
_COUNTERS = ("tokens_per_expert_E", "required_bias_histogram_EB", "instance_acc")


class Computed(NamedTuple):
    """The outcome of a step's forward and backward passes on one member."""

    # The loss and its metrics cover this member's slice of every shard. The FLOPs are those that it has computed.
    result: ForwardBackwardResult
    # The largest mean loss of those slices.
    max_loss: Tensor
    # The number of slices that this process has computed.
    num_slices: int


class InnerLoop:
    """Computes this group's shards with the stock ``forward_backward``."""

    def __init__(self, engine: Any, slices: Slices) -> None:
        self._engine = engine
        self._slices = slices
        # For this member's slice of each shard: its part of the step's loss, and its own mean loss. As a counter, it
        # reaches the other groups without a wait for the GPU.
        self._losses = torch.zeros(len(slices.own), 2, dtype=torch.float32, device=engine.device)
        engine.model_parts[0].register_buffer("muster_losses", self._losses, persistent=False)
        named = (pair for part in engine.model_parts for pair in nn.Module.named_buffers(part))
        self.counters = [self._losses, *(buffer for name, buffer in named if name.rpartition(".")[2] in _COUNTERS)]

    def compute(self, run: muster.Run, step: muster.Step, forward_backward: Callable[..., Any]) -> Computed:
        engine = self._engine
        context = engine.parallelism_context
        totals = {name: each.to(engine.device, non_blocking=True) for name, each in as_tensors(step.counts).items()}
        # Members with the same slice have different metrics under context and pipeline parallelism.
        key = f"member {torch.distributed.get_rank()}"
        num_flops = 0
        num_slices = 0
        num_seen = engine.ntokens_seen
        for work in step:
            result = forward_backward(
                microbatch_groups=self._split(work.microbatches),
                global_loss_token_counts=totals["loss_token_counts"],
                global_routing_token_counts=totals["routing_token_counts"],
            )
            loss = result.loss.reshape(())
            if engine.pp_has_last_stage:
                run.log(loss=dist_sum_tensor(loss, context.get_mesh("cp")) if context.cp_enabled else loss)
            to_mean = _main_count(step.counts) / max(1, _main_count(count_tokens(work)))
            self._losses[self._slices.own.index(step.shard)].add_(torch.stack([loss, loss * to_mean]))
            if metrics := combine_loss_metrics(each for group in result.loss_metrics for each in group):
                step.gather(**{key: [metrics]})
            num_flops += result.num_flops
            num_slices += 1

        # Like a stock process, this one counts the tokens of one slice, whatever it has computed.
        engine.ntokens_seen = num_seen + self._slices.num_tokens // context.cp
        engine.loss = self._losses[:, 0].sum()
        max_loss = self._losses[:, 1].max()
        self._losses.zero_()
        metrics = combine_loss_metrics(step.gathered.get(key, ()))
        on_device = {name: value.to(engine.device, non_blocking=True) for name, value in metrics.items()}
        return Computed(ForwardBackwardResult(engine.loss, [[on_device]], num_flops), max_loss, num_slices)

    def _split(self, microbatches: list[Any]) -> list[list[Any]]:
        """Return the micro-batches of each accumulation step, of which a pipeline has several."""
        if len(microbatches) < self._slices.length:
            refuse("a data loader that ends", "make it repeat, or lower training.steps")
        engine = self._engine
        size = engine.config.parallelism.num_pp_microbatches if engine.parallelism_context.pp_enabled else 1
        return [microbatches[at : at + size] for at in range(0, len(microbatches), size)]


def _main_count(counts: dict[str, int]) -> int:
    return int(as_tensors(counts)["loss_token_counts"].reshape(-1)[0])
