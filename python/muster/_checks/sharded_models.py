"""Errors for sharded models that cannot be trained in the way in which the program was started."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from torch import nn

from muster._plan import launch_plan
from muster._tensors import traversal
from muster._tensors.dtensor import mesh_of

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

_USE_FSDP2 = "shard the model with torch.distributed.fsdp.fully_shard (FSDP2), and use `muster run --group-size K`"


def check_sharding(parts: Sequence[object], data_mesh: "DeviceMesh | None") -> None:
    """Reject FSDP1 and DeepSpeed, and DTensors outside a replica group."""
    models = [part for part in parts if isinstance(part, nn.Module)]
    modules = [module for model in models for module in traversal.modules(model)]
    parameters = [pair for model in models for pair in traversal.named_parameters(model)]
    classes = {base.__name__ for part in (*parts, *modules) for base in type(part).__mro__}
    if "FullyShardedDataParallel" in classes:
        raise TypeError(f"muster.Run does not support FullyShardedDataParallel (FSDP1); {_USE_FSDP2}")
    if classes & {"DeepSpeedEngine", "DeepSpeedOptimizer"} or any(hasattr(value, "ds_id") for _, value in parameters):
        raise TypeError(f"muster.Run does not support DeepSpeed; {_USE_FSDP2}")
    if launch_plan().is_in_group:
        return
    name = next((name for name, parameter in parameters if mesh_of(parameter) is not None), None)
    if name or data_mesh is not None:
        subject = f"a sharded model ({name} is a DTensor)" if name else "data_mesh"
        raise TypeError(
            f"{subject} needs a replica group; start the program with `muster run --nproc N --group-size K`, where K is"
            " the number of processes that hold one copy of the model"
        )
