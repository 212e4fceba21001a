"""Access to the FSDP2 modules of a model."""

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule

from muster._internals import sharding
from muster._tensors import traversal


class FsdpModules:
    """The modules to which ``fully_shard`` was applied."""

    def __init__(self, parts: Sequence[object]) -> None:
        models = [part for part in parts if isinstance(part, nn.Module)]
        self.modules: list[FSDPModule] = [
            each for model in models for each in traversal.modules(model) if isinstance(each, FSDPModule)
        ]

    def reshard(self) -> None:
        """Free gathered parameters. A forward pass without a backward pass keeps some, which would miss the update."""
        for module in self.modules:
            module.reshard()

    def refresh_dtypes(self) -> None:
        """Apply mixed precision to unfrozen modules. FSDP skips those that are frozen in a process's first forward."""
        for group in self.parameter_groups():
            has_dtypes = sharding.original_dtype.get(group, None) is not None
            if not has_dtypes and any(parameter.sharded_param.requires_grad for parameter in group.fsdp_params):
                sharding.initialize_dtypes(group)

    def meshes(self) -> list[DeviceMesh]:
        """Return the meshes over which gradients are averaged."""
        return [group.mesh_info.mesh for group in self.parameter_groups()]

    def require_reduced_gradients(self) -> None:
        """Raise an error if FSDP holds a gradient back, which it would add to that of another shard."""
        for group in self.parameter_groups():
            held = [sharding.partly_reduced_gradient(group)]
            for parameter in group.fsdp_params:
                unsharded = sharding.gathered_parameter.get(parameter, None)
                held += [parameter.unsharded_accumulated_grad, getattr(unsharded, "grad", None)]
            if any(gradient is not None for gradient in held):
                raise RuntimeError(
                    "FSDP has not reduced the gradients of this micro-batch; remove set_requires_gradient_sync(False)"
                    " and set_requires_all_reduce(False), because muster.Run accumulates the sharded gradients itself"
                )

    def parameter_groups(self) -> list[Any]:
        """Return FSDP's groups of parameters that are gathered and reduced together."""
        return [group for module in self.modules for group in sharding.parameter_groups(module)]
