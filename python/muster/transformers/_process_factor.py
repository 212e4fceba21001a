"""With ``--adapt``, reproduces the factor by which a stock loss is multiplied on N processes.

There, ``num_items_in_batch`` counts the labels of all processes, and DDP divides the gradient by N. The trainer undoes
that by multiplying the loss by N, even if the model has ignored the count. A program's own loss may or may not do so.

Under Muster, a loss gets the count of N batches like its own, and whoever multiplies it sees N processes. Each term
then has its stock scale, and the micro-batch's weight in the step's mean corrects for the other batches' true counts.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from transformers import Trainer

from muster._adapter.overrides import overriding
from muster._internals import frames
from muster.transformers import _internals as internals


@contextmanager
def in_training(trainer: Trainer, count: Any) -> Iterator[Any]:
    """Enclose the loss of a batch with ``count`` labels, and yield its ``num_items_in_batch``."""
    factor = _factor(trainer)
    if count is None or factor == 1:
        yield count
        return
    with internals.NUM_PROCESSES.installed(_multiplied(factor)):
        yield count * factor


@contextmanager
def in_prediction(trainer: Trainer) -> Iterator[None]:
    """Enclose ``prediction_step``, which counts the labels itself."""
    count_items = internals.count_items.get(trainer, None)
    if count_items is None or _factor(trainer) == 1:
        yield
        return
    with ExitStack() as stack:

        def count_all(*args: Any, **kwargs: Any) -> Any:
            return stack.enter_context(in_training(trainer, count_items(*args, **kwargs)))

        with overriding(trainer, **{internals.count_items.name: count_all}):
            yield


def _factor(trainer: Any) -> int:
    """Return the number of shards whose labels the stock trainer would count together."""
    num_processes: int = trainer._launch_mode.num_stock_processes(None) or 1
    return num_processes if trainer.args.average_tokens_across_devices else 1


def _multiplied(factor: int) -> property:
    def num_processes(accelerator: Any) -> int:
        # Accelerate's own collectives need the real number.
        is_accelerate = frames.calling_module().startswith("accelerate.")
        return accelerator.state.num_processes * (1 if is_accelerate else factor)

    return property(num_processes)
