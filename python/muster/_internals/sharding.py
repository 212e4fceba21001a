"""The private names and patches of FSDP2, DTensor and pipelining. A replica group may use any subset of them."""

import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.nn.utils import clip_grad

from muster._internals.library import Field, Patch
from muster._internals.pytorch import TORCH

# The members of FSDP's parameter groups and parameters.
original_dtype: Field[torch.dtype | None] = TORCH.field("_orig_dtype")
initialize_dtypes: Callable[[object], None] = TORCH.method("_init_mp_dtypes")
partly_reduced_gradient: Field[Tensor | None] = TORCH.field("_partial_reduce_output")
all_reduce_hook: Field[object] = TORCH.field("_all_reduce_hook")
gathered_parameter: Field[Tensor | None] = TORCH.field("_unsharded_param")

# A program may have imported the public clipping functions by name, but all of them look up this helper.
CLIPPING_HELPER = TORCH.patch("_group_tensors_by_device_and_dtype", of=clip_grad)
# The helper's callers that change gradients. `get_total_norm` calls it too, but only reads.
CLIPPING_FUNCTIONS = ("_clip_grads_with_norm_", "clip_grad_value_")
TORCH.require(clip_grad, *CLIPPING_FUNCTIONS)


def parameter_groups(module: FSDPModule) -> list[Any]:
    """Return the groups of a module's parameters that are gathered and reduced together."""
    state = TORCH.get(module, "_get_fsdp_state")()
    # Older versions of PyTorch have at most one group per module.
    has_several = hasattr(state, "_fsdp_param_groups")
    groups = state._fsdp_param_groups if has_several else [TORCH.get(state, "_fsdp_param_group")]
    return [group for group in groups if group is not None]


def seed_dtensors(seed: int, mesh: DeviceMesh) -> None:
    """Seed the random operations on DTensors."""
    TORCH.find("torch.distributed.tensor._random", "manual_seed")(seed, mesh)


def reseed_dtensors() -> None:
    """Give DTensors the seed of the global generators, if they have their own state, as in PyTorch 2.8."""
    tracker = getattr(sys.modules.get("torch.distributed.tensor._random"), "_rng_tracker", None)
    if hasattr(tracker, "rng_states"):
        # This also resets the offset.
        TORCH.get(tracker, "set_seed")("parallel-rng", torch.initial_seed())


class Collective(NamedTuple):
    """A call of a collective's operator."""

    group: dist.ProcessGroup
    # The positional arguments, by name.
    arguments: dict[str, Any]
    overwrites_input: bool


def summing_collective(operator: Any, args: Sequence[Any]) -> Collective | None:
    """Describe a call that a dispatch mode receives, if it sums or averages over a process group."""
    if operator.namespace not in ("c10d", "_c10d_functional"):
        return None
    schema = TORCH.get(operator, "_schema")
    arguments = {parameter.name: value for parameter, value in zip(schema.arguments, args, strict=False)}
    if "reduce_op" not in arguments:
        return None
    kind = arguments["reduce_op"]
    if isinstance(kind, torch.ScriptObject):
        kind = dist.ReduceOp.RedOpType(kind.op()).name  # type: ignore[attr-defined]
    elif isinstance(kind, dist.ReduceOp):
        kind = kind.op.name
    if kind.lower() not in ("sum", "avg", "premul_sum"):
        return None
    if operator.namespace == "c10d":
        group = dist.ProcessGroup.unbox(arguments["process_group"])
        gets_result = arguments.get("root_rank", group.rank()) == group.rank()
        return Collective(group, arguments, overwrites_input="tensors" in arguments and gets_result)
    group = arguments["group_name"]
    if isinstance(group, str):
        group = TORCH.get(dist.distributed_c10d, "_resolve_process_group")(group)
    return Collective(group, arguments, overwrites_input=schema.name.endswith("_"))


def stages_restore_buffers() -> bool:
    """Return whether a pipeline stage undoes the changes to buffers of the pass with which it infers its shapes."""
    stage = TORCH.find("torch.distributed.pipelining.stage", "PipelineStage")
    return hasattr(stage, "_pre_metadata_inference_backup")


def stage_forward_patch() -> Patch | None:
    """Return the patch for the forward pass of pipeline stages, if the program has imported them."""
    module = sys.modules.get("torch.distributed.pipelining.stage")
    if module is None:
        return None
    return TORCH.patch("forward_one_chunk", of=TORCH.get(module, "_PipelineStageBase"))
