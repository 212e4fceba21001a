"""Records a step's ``self.log`` calls on one rank, and replays them on every rank for the whole batch."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.utilities.data import extract_batch_size
from torch import Tensor

from muster._tensors.dtensor import whole
from muster._types import Batch
from muster._warnings import refusal_error
from muster.lightning import _internals as internals
from muster.lightning._merge import Merger, weighted_mean
from muster.lightning._metrics import Metrics

_OPTIONS = ("prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx", "metric_attribute")


class LogEntry(NamedTuple):
    """One call of ``self.log``."""

    hook: str
    name: str
    # A scalar, or the name of a metric.
    value: Tensor | str
    options: dict[str, Any]
    batch_size: float | None
    # Whether the user passed `batch_size`.
    is_size_explicit: bool


class Logs(internals.ResultCollection):
    """A loop's logged values. During a step, calls of ``self.log`` are recorded instead of applied."""

    batch: Batch

    def __init__(self, training: bool, metrics: Metrics, logged_by_hooks: set[str]) -> None:
        super().__init__(training)
        self._metrics = metrics
        self._logged_by_hooks = logged_by_hooks
        self._entries: list[tuple[Any, ...]] | None = None
        self._is_replaying = False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def log(self, fx: str, name: str, value: object, **options: Any) -> None:
        value = whole(value)
        if self._entries is None:
            if not self._is_replaying:
                self._logged_by_hooks.update([name, f"{name}_step", f"{name}_epoch"])
            super().log(fx, name, value, **options)
            return
        meta = internals.LogMetadata(
            fx, name, reduce_fx=options["reduce_fx"], **{key: options[key] for key in _OPTIONS}
        )
        size = options["batch_size"]
        is_scalar = isinstance(value, Tensor)
        if size is None and is_scalar and meta.on_epoch and meta.is_mean_reduction:
            size = extract_batch_size(self.batch)
        if not is_scalar and id(value) not in self._metrics.names:
            raise refusal_error(
                f"the metric that {fx} logs as {name!r} was created during training; do that in __init__", RuntimeError
            )
        recorded = value if is_scalar else self._metrics.names[id(value)]
        size = size.item() if hasattr(size, "item") else size
        self._entries.append((fx, name, recorded, _options(meta), size, options["batch_size"] is not None))

    def reset(self, *args: Any, **kwargs: Any) -> None:
        if self._entries is None:
            super().reset(*args, **kwargs)

    @contextmanager
    def record(self) -> Iterator[list[tuple[Any, ...]]]:
        """Collect the fields of a :class:`LogEntry` for each call, instead of logging it."""
        whole_batch = self.batch
        self._entries = []
        try:
            yield self._entries
        finally:
            self._entries = None
            self.batch = whole_batch

    def replay(self, module: LightningModule, entries: Sequence[LogEntry]) -> None:
        """Log the entries of a batch."""
        outer_hook = internals.current_hook(module)
        self._is_replaying = True
        try:
            for entry in entries:
                internals.current_hook.set(module, entry.hook)
                value = self._metrics.by_name[entry.value] if isinstance(entry.value, str) else entry.value
                # `logger=True` warns if there is no logger. `None` has the same effect without the warning.
                options = {**entry.options, "logger": None if entry.options["logger"] else False}
                LightningModule.log(module, entry.name, value, batch_size=entry.batch_size or 0, **options)
        finally:
            internals.current_hook.set(module, outer_hook)
            self._is_replaying = False

    def state_dict(self, is_selected: Callable[[str], bool]) -> list[tuple[Any, ...]]:
        """Return the running totals of the epoch, for the selected names."""
        return [
            (
                item.meta.fx,
                item.meta.name,
                None if item.is_tensor else self._metrics.names[id(item.value)],
                _options(item.meta),
                {
                    key: getattr(item, key)
                    for key in (internals.metric_batch_value.name, *internals.metric_defaults(item))
                },
            )
            for _, item in sorted(self.items())
            if not item.has_reset and is_selected(item.meta.name)
            if item.is_tensor or id(item.value) in self._metrics.names
        ]

    def load_state_dict(self, state: list[tuple[Any, ...]], module: LightningModule) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        self.clear()
        for hook, name, metric, options, totals in state:
            value = self._metrics.by_name[metric] if metric else torch.zeros((), device=module.device)
            super().log(hook, name, value, batch_size=1, sync_dist_fn=module.trainer.strategy.reduce, **options)
            item = self[f"{hook}.{name}"]
            vars(item).update(totals)
            item.to(module.device)


def merge_entries(
    micro_batches: Sequence[Sequence[tuple[Any, ...]]], weights: Sequence[float], merger: Merger
) -> list[LogEntry]:
    """Return the calls for a whole batch, given those of its micro-batches and the weights of their losses."""
    groups: dict[tuple[str, str, int], list[tuple[LogEntry, float]]] = defaultdict(list)
    for calls, weight in zip(micro_batches, weights, strict=True):
        for number, fields in enumerate(calls):
            hook, name = fields[:2]
            repetition = [earlier[:2] for earlier in calls[:number]].count((hook, name))
            groups[hook, name, repetition].append((LogEntry(*fields), weight))
    merged = []
    for group in groups.values():
        entries = [entry for entry, _ in group]
        first = entries[0]
        sizes = [entry.batch_size or 0 for entry in entries]
        if isinstance(first.value, Tensor) and len(group) > 1:
            values = [float(entry.value) for entry in entries]
            # An explicit `batch_size` that never varies is usually the loader's, not the size of the micro-batch.
            is_weighted_by_size = first.is_size_explicit and len(set(sizes)) > 1
            value = reduce(first, values, sizes if is_weighted_by_size else [weight for _, weight in group])
            merger.remember(values, value)
            dtype = first.value.dtype if first.value.is_floating_point() else torch.get_default_dtype()
            size = sizes[0] if first.is_size_explicit and set(sizes) == {merger.full_size} else sum(sizes)
            first = first._replace(value=torch.tensor(value, dtype=dtype), batch_size=size)
        merged.append(first)
    return merged


def reduce(entry: LogEntry, values: Sequence[float], weights: Sequence[float]) -> float:
    """Reduce values with an entry's ``reduce_fx``."""
    name = entry.options["reduce_fx"]
    if name == "mean":
        return weighted_mean(values, weights)
    if name == "sum":
        return sum(values)
    return max(values) if name == "max" else min(values)


def _options(meta: internals.LogMetadata) -> dict[str, Any]:
    return {**{key: getattr(meta, key) for key in _OPTIONS}, "reduce_fx": meta.reduce_fx.__name__}
