"""With ``--adapt``, keeps the scale of a loss that the program's own ``compute_loss`` divides by the number of labels.

On N processes, ``num_items_in_batch`` counts the labels of all, and DDP then divides the gradient by N. The stock
method multiplies by N to undo that. Under Muster it sees one process, so both factors are absent. The program's own
method sees N processes, and may or may not multiply. Its loss is therefore divided as DDP would divide it.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any

import torch
from transformers import Trainer

from muster._host.startup import process_view
from muster.transformers import _internals as internals
from muster.transformers._update import Divisor

_COUNT = "num_items_in_batch"

_has_reached_stock_method = ContextVar("has_reached_stock_method", default=False)


def divide_own_loss(trainer: Trainer) -> None:
    """Wrap the trainer's ``compute_loss``, if it belongs to the program and that sees several processes."""
    view = process_view()
    if view is None or view.num_replicas == 1:
        return
    owners = [base for base in type(trainer).__mro__ if "compute_loss" in vars(base)]
    if trainer.args.average_tokens_across_devices and any(view.is_program_module(base.__module__) for base in owners):
        _watch_stock_method()
        trainer.compute_loss = _dividing(trainer.compute_loss, view.num_replicas)


@cache
def _watch_stock_method() -> None:
    original = internals.COMPUTE_LOSS.current()

    @wraps(original)
    def compute_loss(*args: Any, **kwargs: Any) -> Any:
        _has_reached_stock_method.set(True)
        return original(*args, **kwargs)

    internals.COMPUTE_LOSS.install(compute_loss)


def _dividing(original: Callable[..., Any], num_replicas: int) -> Callable[..., Any]:
    @wraps(original)
    def compute_loss(*args: Any, **kwargs: Any) -> Any:
        count = kwargs.get(_COUNT)
        if count is None:
            return original(*args, **kwargs)
        if not isinstance(count, Divisor):
            count = kwargs[_COUNT] = torch.as_tensor(count).as_subclass(Divisor)
        _has_reached_stock_method.set(False)
        result = original(*args, **kwargs)
        if _has_reached_stock_method.get() or not count.is_used:
            return result
        if isinstance(result, tuple):
            return (result[0] / num_replicas, *result[1:])
        return result / num_replicas

    return compute_loss
