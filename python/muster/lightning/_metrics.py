"""Records a step's torchmetrics updates on one rank, and applies them on every rank in batch order."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from lightning.pytorch.utilities import move_data_to_device
from torch import Tensor, nn
from torchmetrics import Metric, MetricCollection
from torchmetrics.utilities.data import dim_zero_cat, dim_zero_max, dim_zero_min, dim_zero_sum

from muster._adapter.lists import ListPacker, unpack_list
from muster._serialize import loads
from muster._tensors import traversal
from muster._types import StateDict
from muster._warnings import refusal_error
from muster.lightning import _internals as internals
from muster.lightning._merge import Merger, UnmergeableError
from muster.lightning._packing import pack

# Arguments with at most this many elements are always sent instead of the metric's state, so that a metric of the loss
# is updated exactly.
_SMALL_ARGUMENTS = 16

_REDUCTIONS: dict[object, Callable[[Tensor, Tensor], Tensor]] = {
    dim_zero_sum: torch.add,
    dim_zero_max: torch.maximum,
    dim_zero_min: torch.minimum,
}

# A metric's name, whether it was called (rather than only updated), and either "arguments" or "state" with that data.
Update = tuple[str, bool, str, bytes]


class Metrics:
    """The metrics of the module and the callbacks, by name."""

    def __init__(self, roots: Iterable[tuple[str, Any]]) -> None:
        self.by_name: dict[str, Metric] = {}
        self.names: dict[int, str] = {}
        for prefix, root in roots:
            if not isinstance(root, nn.Module):
                continue
            for name, part in traversal.named_modules(root, prefix=prefix):
                if isinstance(part, MetricCollection):
                    _unshare_states(part)
                elif isinstance(part, Metric) and id(part) not in self.names:
                    self.by_name[name] = part
                    self.names[id(part)] = name
        self._packers: dict[tuple[str, str], ListPacker] = defaultdict(ListPacker)
        self._is_inside_metric = False

    def can_grow(self) -> bool:
        """Return whether a metric keeps a list or a large tensor."""
        defaults = [
            default for metric in self.by_name.values() for default in internals.metric_defaults(metric).values()
        ]
        return any(isinstance(default, list) or default.numel() > 4096 for default in defaults)

    @contextmanager
    def record(self, hook: str) -> Iterator[list[Update]]:
        """Collect the updates of all metrics, and leave their states unchanged."""
        updates: list[Update] = []
        originals = [(metric, dict(vars(metric))) for metric in self.by_name.values()]
        methods = ("forward", "update", "compute", "reset")
        for name, metric in self.by_name.items():
            for method in methods:
                vars(metric)[method] = partial(self._intercept, updates, hook, name, method, getattr(metric, method))
        try:
            yield updates
        finally:
            for metric, attributes in originals:
                for method in methods:
                    del vars(metric)[method]
                vars(metric).update({method: attributes[method] for method in methods if method in attributes})

    def replay(self, micro_batches: Sequence[Sequence[Update]], merger: Merger, with_values: set[str]) -> None:
        """Apply a batch's updates. The metrics in ``with_values`` also compute the value of this batch alone."""
        groups: dict[tuple[str, int], list[Update]] = defaultdict(list)
        for updates in micro_batches:
            # The n-th updates of a metric in all micro-batches belong together.
            counts: Counter[str] = Counter()
            for update in updates:
                name = update[0]
                groups[name, counts[name]].append(update)
                counts[name] += 1
        for (name, _), group in groups.items():
            metric = self.by_name[name]
            parts = [(kind, loads(data)) for *_, kind, data in group]
            if all(kind == "arguments" for kind, _ in parts):
                with suppress(UnmergeableError):
                    parts = [("arguments", merger.merge([arguments for _, arguments in parts]))]
            parts = move_data_to_device(parts, metric.device)
            _apply(metric, parts)
            _, was_called, _, _ = group[0]
            if name in with_values and was_called:
                with temporarily_reset([metric]):
                    _apply(metric, parts)
                    value = metric.compute()
                internals.metric_batch_value.set(metric, value)

    def state_dict(self) -> StateDict:
        """Return the states of the metrics that have been updated since their last reset."""
        return {
            name: (
                internals.metric_num_updates(metric),
                {key: self._pack(name, key, getattr(metric, key)) for key in internals.metric_defaults(metric)},
            )
            for name, metric in self.by_name.items()
            if internals.metric_num_updates(metric)
        }

    def load_state_dict(self, state: StateDict) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        for name, metric in self.by_name.items():
            _clear(metric)
            if name in state:
                num_updates, values = state[name]
                internals.metric_num_updates.set(metric, num_updates)
                for key, value in values.items():
                    restored = unpack_list(value, loads) if isinstance(value, list) else value
                    setattr(metric, key, move_data_to_device(restored, metric.device))

    def _pack(self, name: str, key: str, value: object) -> Any:
        return (
            self._packers[name, key].pack(value, partial(pack, f"{name}.{key}")) if isinstance(value, list) else value
        )

    def _intercept(
        self,
        updates: list[Update],
        hook: str,
        name: str,
        method: str,
        call: Callable[..., Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if self._is_inside_metric:
            return call(*args, **kwargs)
        if method in ("compute", "reset"):
            raise refusal_error(
                f"{hook} calls {name}.{method}(), but each rank runs it on only some of the samples; pass the metric"
                f" itself to self.log, or call {method}() in a hook at the end of the batch or the epoch",
                RuntimeError,
            )
        metric = self.by_name[name]
        self._is_inside_metric = True
        try:
            with temporarily_reset([metric]):
                result = call(*args, **kwargs)
                state = {key: getattr(metric, key) for key in internals.metric_defaults(metric)}
        finally:
            self._is_inside_metric = False
        # Logits can be far larger than a metric's state, and a confusion matrix far larger than the labels.
        is_state = _is_additive(metric) and _num_elements((args, kwargs)) > max(_num_elements(state), _SMALL_ARGUMENTS)
        kind, value = ("state", state) if is_state else ("arguments", (args, kwargs))
        updates.append((name, method == "forward", kind, pack(f"the {kind} of {name}", value)))
        return result


@contextmanager
def temporarily_reset(roots: Iterable[Metric]) -> Iterator[None]:
    """Temporarily give the metrics an empty state."""
    metrics = {
        id(part): part for root in roots for part in traversal.modules(root) if isinstance(part, Metric)
    }.values()
    saved = [dict(vars(metric)) for metric in metrics]
    for metric in metrics:
        _clear(metric)
    try:
        yield
    finally:
        for metric, attributes in zip(metrics, saved, strict=True):
            vars(metric).update(attributes)


def _clear(metric: Metric) -> None:
    """Give a metric a fresh state. Unlike ``reset``, this does not clear its existing lists in place."""
    fresh: dict[str, Any] = {
        key: [] if isinstance(default, list) else default.clone()
        for key, default in internals.metric_defaults(metric).items()
    }
    internals.restart_metric(metric, fresh)


def _apply(metric: Metric, parts: Sequence[tuple[str, Any]]) -> None:
    for kind, value in parts:
        if kind == "arguments":
            args, kwargs = value
            metric.update(*args, **kwargs)
            continue
        for key, part in value.items():
            if isinstance(part, list):
                getattr(metric, key).extend(part)
            else:
                setattr(metric, key, _REDUCTIONS[internals.metric_reductions(metric)[key]](getattr(metric, key), part))
        internals.metric_num_updates.set(metric, internals.metric_num_updates(metric) + 1)
        internals.metric_cached_result.set(metric, None)


def _is_additive(metric: Metric) -> bool:
    """Return whether the states for two sets of samples can be combined into the state for their union."""

    def is_additive(default: Any, reduction: Any) -> bool:
        if isinstance(default, list):
            return reduction in (None, dim_zero_cat)
        return reduction in _REDUCTIONS and not (reduction is dim_zero_sum and default.any())

    is_wrapper = any(isinstance(part, Metric) and part is not metric for part in traversal.modules(metric))
    states = (
        is_additive(default, internals.metric_reductions(metric)[key])
        for key, default in internals.metric_defaults(metric).items()
    )
    return not metric.full_state_update and not is_wrapper and bool(internals.metric_defaults(metric)) and all(states)


def _unshare_states(collection: MetricCollection) -> None:
    """Disable a collection's compute groups. They depend on each process's first update, so they could differ."""
    internals.disable_compute_groups(collection)
    for metric in traversal.children(collection):
        for key in internals.metric_defaults(metric):
            value = getattr(metric, key)
            setattr(metric, key, list(value) if isinstance(value, list) else value.clone())


def _num_elements(value: object) -> int:
    if isinstance(value, dict | list | tuple):
        return sum(map(_num_elements, value.values() if isinstance(value, dict) else value))
    return value.numel() if isinstance(value, Tensor) else 1
