"""Finds out whether the loaders of ``test``, ``validate`` and ``predict`` are divided by rank under ``--adapt``.

Only rank 0 evaluates after ``fit``. It reads all samples of a ``DistributedSampler``, so a hook that passes its rank to
one needs no warning.
"""

from collections.abc import Callable, Sequence
from typing import Any

from lightning.pytorch.utilities.combined_loader import CombinedLoader
from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler

from muster._adapter.divided_data import have_equal_samples
from muster._host.startup import ProcessView
from muster.lightning import _internals as internals

# Whatever the rank, the adapter reads a whole dataset with these.
_COMPLETE_SAMPLERS = (DistributedSampler, RandomSampler, SequentialSampler)


def compare_later_loaders(view: ProcessView) -> None:
    """From now on, compare the result of each hook that reads the rank with its result for rank 1."""
    internals.LOADER_HOOK.wrap(_comparing, view=view)


def _comparing(original: Callable[[object], Any], view: ProcessView) -> Callable[[object], Any]:
    return lambda source: view.create_data(lambda: original(source), _are_equal)


def _are_equal(first: Any, second: Any) -> bool:
    pairs = zip(_flatten(first), _flatten(second), strict=True)
    return all(_have_equal_order(*pair) and have_equal_samples(pair[0].dataset, pair[1].dataset) for pair in pairs)


def _flatten(loaders: Any) -> list[Any]:
    return (loaders if isinstance(loaders, CombinedLoader) else CombinedLoader(loaders)).flattened


def _have_equal_order(first: Any, second: Any) -> bool:
    # A loader with a custom `batch_sampler` has no `batch_size`, and an unused `sampler`.
    if first.batch_size is None and first.batch_sampler is not None:
        return False
    if isinstance(first.sampler, Sequence):
        return bool(first.sampler == second.sampler)
    return type(first.sampler) in _COMPLETE_SAMPLERS
