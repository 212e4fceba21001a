"""Shows the training state of Megatron-Core to a replica group. Copy this file into your project.

Megatron's distributed optimizer gives each rank a part of the ``float32`` weights, and derives the model's weights
from those parts. Muster therefore gets the parts as its parameters, and the PyTorch optimizers that update them.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer import ChainedOptimizer, DistributedOptimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.tensor_parallel.random import model_parallel_cuda_manual_seed
from torch import Tensor, nn

# These settings keep state in other places, or would make the mean of several shards' gradients wrong.
_UNSUPPORTED_OF_MODEL = ("fp8", "fp4", "calculate_per_token_loss")
_UNSUPPORTED_OF_OPTIMIZER = (
    "fp16",
    "loss_scale",
    "use_precision_aware_optimizer",
    "optimizer_cpu_offload",
    "optimizer_cuda_graph",
    "overlap_param_gather_with_optimizer_step",
    "embedding_min_norm",
)
# Megatron adds smaller offsets to a seed for its tensor-parallel and expert-parallel generators.
_SEED_SPACING = 1 << 20


class MegatronState:
    """A rank's model chunks, optimizer and scheduler.

    Pass ``*parts`` to ``muster.Run``, and no ``data_mesh``, because Megatron reduces gradients within the group itself.
    """

    # Muster does not search these attributes for unsaved changes.
    muster_local = ("parts", "_chunks", "_optimizer", "_optimizers", "_scheduler", "_buffers", "_needs_weights")

    def __init__(
        self, chunks: Sequence[DistributedDataParallel], optimizer: ChainedOptimizer, scheduler: OptimizerParamScheduler
    ) -> None:
        if problem := next(_unsupported(chunks, optimizer), None):
            raise ValueError(f"MegatronState cannot protect training with {problem}")
        self._chunks = chunks
        self._optimizer = optimizer
        self._optimizers = [each for each in optimizer.chained_optimizers if not each.is_stub_optimizer]
        self._scheduler = scheduler
        self._buffers = {name: buffer.clone() for name, buffer in _persistent_buffers(chunks)}
        self._needs_weights = False
        self.parts = (_main_weights(chunks, self._optimizers), *(each.optimizer for each in self._optimizers), self)

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Return the context for one run of Megatron's schedule, which is one iteration of the inner loop."""
        if self._needs_weights:
            self.gather_weights()
            self._needs_weights = False
        _seed_generators()
        for chunk in self._chunks:
            chunk.zero_grad_buffer()
        yield
        self._require_constant_buffers()
        # This moves the reduced gradient to the `.grad` of the main weights, where Muster takes it.
        self._optimizer.prepare_grads()

    def step(self, num_samples: int) -> None:
        """Clip and apply the mean gradient of all shards, and advance the scheduler. Call this after the inner loop."""
        # `prepare_grads` would replace the mean with the gradient of this group's last shard.
        self._optimizer.prepare_grads = lambda: False
        try:
            is_updated, _, _ = self._optimizer.step()
        finally:
            del self._optimizer.prepare_grads
        if is_updated:
            self._scheduler.step(increment=num_samples)

    @torch.no_grad()
    def gather_weights(self) -> None:
        """Rebuild the model's weights. Every rank of a group must call this before it evaluates or saves the model."""
        for optimizer in self._optimizers:
            optimizer._copy_main_params_to_model_params()
        for chunk in self._chunks:
            chunk.start_param_sync(force_sync=True)
        # With `overlap_param_gather`, Megatron now skips its next all-gather, even if an update comes first.
        self._needs_weights = True

    def state_dict(self) -> dict[str, Any]:
        return {"num_samples": self._scheduler.num_steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # The scheduler's own method adds the saved count to the current one, which is right only in a new process.
        self._scheduler.step(increment=state["num_samples"] - self._scheduler.num_steps)
        # The members of a group load at different times, so the all-gather has to wait for the inner loop.
        self._needs_weights = True

    def _require_constant_buffers(self) -> None:
        for name, buffer in _persistent_buffers(self._chunks):
            if name not in self._buffers or not torch.equal(buffer, self._buffers[name]):
                raise RuntimeError(
                    f"MegatronState cannot protect training that changes the buffer {name}, because it saves no buffers"
                )


def _unsupported(chunks: Sequence[DistributedDataParallel], optimizer: ChainedOptimizer) -> Iterator[str]:
    for chunk in chunks:
        if not isinstance(chunk, DistributedDataParallel):
            yield f"{type(chunk).__name__}; wrap the model in Megatron's DistributedDataParallel"
        yield from (name for name in _UNSUPPORTED_OF_MODEL if getattr(chunk.config, name))
        if chunk.config.cuda_graph_impl != "none":
            yield "CUDA graphs"
    for each in getattr(optimizer, "chained_optimizers", [optimizer]):
        yield from (name for name in _UNSUPPORTED_OF_OPTIMIZER if getattr(each.config, name))
        if not isinstance(each, DistributedOptimizer):
            yield f"{type(each).__name__}; set use_distributed_optimizer=True"


def _main_weights(chunks: Sequence[DistributedDataParallel], optimizers: Sequence[DistributedOptimizer]) -> nn.Module:
    """Return a module whose parameters are this rank's parts of the ``float32`` weights."""
    names = {parameter: name for name, parameter in nn.ModuleList(chunks).named_parameters()}
    # A name must mean the same tensor on all members, and a checkpoint must not fit another layout.
    config = chunks[0].config
    prefix = (
        f"tp{config.tensor_model_parallel_size}-pp{config.pipeline_model_parallel_size}"
        f"-cp{config.context_parallel_size}-ep{config.expert_model_parallel_size}"
        f"-rank{dist.get_rank()}of{dist.get_world_size()}"
    )
    module = nn.Module()
    for optimizer in optimizers:
        model_groups = optimizer.model_fp32_groups + optimizer.model_float16_groups
        main_groups = optimizer.shard_fp32_groups + optimizer.shard_fp32_from_float16_groups
        for model_group, main_group in zip(model_groups, main_groups, strict=True):
            for parameter, part in zip(model_group, main_group, strict=True):
                # The optimizer must keep this very tensor. The flag makes it an instance of `nn.Parameter`.
                part._is_param = True
                module.register_parameter(f"{prefix}/{names[parameter].replace('.', '/')}", part.requires_grad_())
    return module


def _persistent_buffers(chunks: Sequence[DistributedDataParallel]) -> Iterator[tuple[str, Tensor]]:
    """Yield the buffers that a checkpoint of Megatron would have. The others are caches and counters of one step."""
    for path, module in nn.ModuleList(chunks).named_modules():
        for name, buffer in module.named_buffers(recurse=False):
            if name not in module._non_persistent_buffers_set:
                yield f"{path}.{name}", buffer


def _seed_generators() -> None:
    """Seed Megatron's generators from Muster's seed for this step and shard, which is the same on all members."""
    # Tensor-parallel ranks need the same seed, from which Megatron derives their own.
    replica = parallel_state.get_data_parallel_rank(with_context_parallel=True)
    num_stages = parallel_state.get_pipeline_model_parallel_world_size()
    position = replica * num_stages + parallel_state.get_pipeline_model_parallel_rank()
    model_parallel_cuda_manual_seed((torch.initial_seed() + position * _SEED_SPACING) % 2**63)
