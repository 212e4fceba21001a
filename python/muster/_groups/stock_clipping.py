"""Refuses PyTorch's gradient clipping in the inner loop, where a gradient covers only one micro-batch.

Version counters cannot detect it here: foreach kernels do not advance those of DTensors, and a pipeline schedule
changes the gradients itself.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch.nn.utils import clip_grad

from muster._groups.state import GroupState

# A program may have imported the public functions by name, but all of them look up this helper.
_HELPER = "_group_tensors_by_device_and_dtype"


def refuse_clipping(state: GroupState, is_in_inner_loop: Callable[[], bool], patches: ExitStack) -> None:
    """Refuse to clip the gradients of ``state`` in the inner loop, until ``patches`` is closed."""
    original = getattr(clip_grad, _HELPER)

    def helper(lists: Any, *args: Any, **kwargs: Any) -> Any:
        # `get_total_norm` uses the helper too, but only reads.
        if is_in_inner_loop() and "clip" in sys._getframe(1).f_code.co_name:
            clipped = set(map(id, lists[0]))
            if name := next((name for name, parameter in state.parameters if id(parameter.grad) in clipped), None):
                raise RuntimeError(
                    f"the inner loop clips the gradient of {name}, where it covers only one micro-batch; clip"
                    " gradients after the inner loop"
                )
        return original(lists, *args, **kwargs)

    patches.callback(setattr, clip_grad, _HELPER, original)
    setattr(clip_grad, _HELPER, helper)
