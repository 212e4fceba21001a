"""Access to the FSDP2 modules of a model, including all reads of their private fields that the loop needs."""

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.distributed.fsdp import FSDPModule


class FsdpModules:
    """The modules to which ``fully_shard`` was applied."""

    def __init__(self, parts: Sequence[Any]) -> None:
        models = [part for part in parts if isinstance(part, nn.Module)]
        self.modules: list[Any] = [each for model in models for each in model.modules() if isinstance(each, FSDPModule)]

    def reshard(self) -> None:
        """Free gathered parameters. A forward pass without a backward pass keeps some, which would miss the update."""
        for module in self.modules:
            module.reshard()

    def refresh_dtypes(self) -> None:
        """Apply mixed precision to unfrozen modules. FSDP skips those that are frozen in a process's first forward."""
        for group in self.parameter_groups():
            has_dtypes = getattr(group, "_orig_dtype", None) is not None
            if not has_dtypes and any(parameter.sharded_param.requires_grad for parameter in group.fsdp_params):
                group._init_mp_dtypes()

    def meshes(self) -> list[Any]:
        """Return the meshes over which gradients are averaged."""
        return [group.mesh_info.mesh for group in self.parameter_groups()]

    def require_reduced_gradients(self) -> None:
        """Raise an error if FSDP holds a gradient back, which it would add to that of another shard."""
        for group in self.parameter_groups():
            held = [group._partial_reduce_output]
            for parameter in group.fsdp_params:
                unsharded = getattr(parameter, "_unsharded_param", None)
                held += [parameter.unsharded_accumulated_grad, getattr(unsharded, "grad", None)]
            if any(gradient is not None for gradient in held):
                raise RuntimeError(
                    "FSDP has not reduced the gradients of this micro-batch; remove set_requires_gradient_sync(False)"
                    " and set_requires_all_reduce(False), because muster.Run accumulates the sharded gradients itself"
                )

    def parameter_groups(self) -> list[Any]:
        """Return FSDP's groups of parameters that are gathered and reduced together."""
        groups: list[Any] = []
        for module in self.modules:
            state = module._get_fsdp_state()
            # Older versions of PyTorch have at most one group per module.
            groups += state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
        return [group for group in groups if group is not None]
