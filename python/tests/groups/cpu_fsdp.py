"""Lets Accelerate use FSDP2 without a GPU."""

from accelerate import DistributedType, PartialState
from accelerate.state import AcceleratorState


def enable_fsdp_on_cpus():
    """Take the branch that Accelerate takes only for accelerators. The rest of its FSDP2 code runs unchanged."""
    initialize = AcceleratorState.__init__

    def initialize_with_fsdp(state, *args, fsdp_plugin=None, **kwargs):
        initialize(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = PartialState._shared_state["distributed_type"] = DistributedType.FSDP
            if state.mixed_precision != "no":
                fsdp_plugin.set_mixed_precision(state.mixed_precision)

    AcceleratorState.__init__ = initialize_with_fsdp
