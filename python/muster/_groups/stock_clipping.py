"""Refuses PyTorch's gradient clipping in the inner loop, where a gradient covers only one micro-batch.

Version counters cannot detect it here: foreach kernels do not advance those of DTensors, and a pipeline schedule
changes the gradients itself.
"""

from collections.abc import Callable
from contextlib import ExitStack

from torch import Tensor

from muster._groups.state import GroupState
from muster._internals import frames, sharding


def refuse_clipping(state: GroupState, is_in_inner_loop: Callable[[], bool], patches: ExitStack) -> None:
    """Refuse to clip the gradients of ``state`` in the inner loop, until ``patches`` is closed."""
    original = sharding.CLIPPING_HELPER.current()

    def helper(lists: list[list[Tensor]], *args: object, **kwargs: object) -> object:
        if is_in_inner_loop() and frames.calling_function() in sharding.CLIPPING_FUNCTIONS:
            clipped = set(map(id, lists[0]))
            if name := next((name for name, parameter in state.parameters if id(parameter.grad) in clipped), None):
                raise RuntimeError(
                    f"the inner loop clips the gradient of {name}, where it covers only one micro-batch; clip"
                    " gradients after the inner loop"
                )
        return original(lists, *args, **kwargs)

    patches.enter_context(sharding.CLIPPING_HELPER.installed(helper))
