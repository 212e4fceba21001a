"""Applies changed hyperparameters to a resumed run, which would otherwise restore the old ones from its checkpoint.

The state records the settings that the optimizers and schedulers started with. A setting counts as changed if the
program starts with another value.
"""

import warnings
from collections.abc import Iterator, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from muster._internals import pytorch
from muster._serialize import dumps, loads, state_dict_of

# The keys that lead to a setting in the `state_dict` of a scheduler, or in the parameter groups of an optimizer.
_Path = tuple[str | int, ...]
Settings = dict[_Path, Any]
# The class name and the settings of an optimizer or scheduler. Checkpoints hold it, so it is a plain tuple.
Record = tuple[str, Settings]

# Values that schedulers derive from the base learning rate.
_RATES = ("lr", pytorch.last_rates.name)
_BASE_RATES = ("initial_lr", "base_lrs")

_STEP_COUNT_PATH = ("last_epoch",)


class InitialSettings:
    """The settings with which this process created its optimizers and schedulers."""

    def __init__(self, optimizers: Sequence[Optimizer], others: Sequence[Any]) -> None:
        self._others = others
        self._schedulers = [part for part in others if _is_scheduler(part)]
        self._parts = [*optimizers, *self._schedulers]
        self._records = [settings_of(part) for part in self._parts]
        self.serialized = dumps(self._records)
        self._rescheduled: list[Any] = []
        self.are_comparable = True

    def apply(self, saved: dict[str, Any]) -> list[str]:
        """Update the ``saved`` fields of a state with the settings that have changed, and return notices about them."""
        self._rescheduled = []
        self.are_comparable = False
        if saved["settings"] is None:
            advice = "the checkpoint is from an older version of Muster, so its value applies; use --fresh to change it"
            pairs = zip(saved["groups"], self._records, strict=False)
            return [f"{change}: {advice}" for groups, now in pairs for change in ignored_changes(groups, now)]
        schedulers = [state for state, part in zip(saved["others"], self._others, strict=True) if _is_scheduler(part)]
        states = [*saved["groups"], *schedulers]
        records = loads(saved["settings"])
        if step_counts(records) != step_counts(self._records):
            # The program has loaded a checkpoint of its own, so its values are not initial settings.
            self.serialized = saved["settings"]
            return []
        notices = []
        self.are_comparable = True
        for part, state, before, now in zip(self._parts, states, records, self._records, strict=False):
            changes = apply_changes(state, before, now)
            if changes and not isinstance(part, Optimizer):
                self._rescheduled.append(part)
            notices += [f"{change}, which applies from this step" for change in changes]
        return notices

    def reschedule(self) -> None:
        """Recompute the learning rates of the schedulers that :meth:`apply` changed, once they have been loaded."""
        for scheduler in self._rescheduled:
            same_optimizer = [other for other in self._schedulers if other.optimizer is scheduler.optimizer]
            recompute_rates(scheduler, num_schedulers=len(same_optimizer))


def groups_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the settings of an optimizer's parameter groups."""
    return [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]


def settings_of(part: Any) -> Record:
    """Return the class name and the current settings of an optimizer or scheduler."""
    values = groups_of(part) if isinstance(part, Optimizer) else state_dict_of(part)
    settings = {path: parent[path[-1]] for path, parent in _leaves(loads(dumps(values)))}
    if isinstance(part, Optimizer):
        states = (state for state in part.state.values() if isinstance(state, dict))
        counts = [float(state.get("step", 1)) for state in states if state]
        settings[_STEP_COUNT_PATH] = max(counts, default=0.0)
    return type(part).__name__, settings


def step_counts(records: Sequence[Record]) -> list[Any]:
    """Return how far each optimizer and scheduler had stepped when its settings were recorded."""
    return [settings.get(_STEP_COUNT_PATH) for _, settings in records]


def recompute_rates(scheduler: Any, num_schedulers: int) -> None:
    """Set the learning rates from a changed schedule. Many schedulers derive each rate from the previous one."""
    is_closed_form = pytorch.closed_form.exists(scheduler)
    if pytorch.inner_schedulers.exists(scheduler) or (is_closed_form and num_schedulers > 1):
        raise SystemExit(
            f"error: the settings of {type(scheduler).__name__} have changed, which cannot be applied to a combination"
            " of schedulers in the middle of a run. To continue this job, keep the schedule as it was, even for more"
            " epochs; to train with the new one, start over with --fresh. A single LambdaLR can be extended"
        )
    if is_closed_form:
        compute_rates = pytorch.closed_form(scheduler)
        _set_rates(scheduler, compute_rates())
    elif num_schedulers == 1:
        _refresh_rates_of(scheduler)


def refresh_rates(parts: Sequence[Any]) -> None:
    """Ask each scheduler that is alone on its optimizer for the rates of the current step."""
    schedulers = [part for part in parts if _is_scheduler(part)]
    for scheduler in schedulers:
        if sum(other.optimizer is scheduler.optimizer for other in schedulers) == 1:
            _refresh_rates_of(scheduler)


def _is_scheduler(part: object) -> bool:
    return hasattr(part, "optimizer")


def _refresh_rates_of(scheduler: Any) -> None:
    """Set the rates from ``get_lr``, unless they follow from the previous ones, or the program has replaced them."""
    groups = scheduler.optimizer.param_groups
    current = [group["lr"] for group in groups]
    if not hasattr(scheduler, "get_lr") or pytorch.last_rates.get(scheduler, []) != current:
        return
    results = []
    try:
        # The rates are independent of the previous ones if two very different values give the same result.
        for previous in (0.0, 1e6):
            for group in groups:
                group["lr"] = previous
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                results.append(list(scheduler.get_lr()))
    except (NotImplementedError, ValueError, ZeroDivisionError):
        # This is a combination of schedulers, or a schedule that has ended.
        return
    finally:
        for group, rate in zip(groups, current, strict=True):
            group["lr"] = rate
    if results[0] == results[1]:
        _set_rates(scheduler, results[0])


def _set_rates(scheduler: Any, rates: list[float]) -> None:
    pytorch.last_rates.set(scheduler, rates)
    for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
        if isinstance(group["lr"], Tensor):
            group["lr"].fill_(rate)
        else:
            group["lr"] = rate


def apply_changes(saved: Any, before: Record, now: Record) -> list[str]:
    """Update saved groups or scheduler state in place with the changed settings, and describe each change."""
    old_name, old = before
    name, new = now
    if name != old_name:
        raise RuntimeError(f"this run started with {old_name}, not {name}; change it back, or start over with --fresh")
    changes = []
    for path, parent in _leaves(saved):
        key = path[-1]
        if path not in old or path not in new or dumps(old[path]) == dumps(new[path]):
            continue
        change = f"{key} of {name} changed from {old[path]} to {new[path]}"
        if key in _RATES and (rate := _rescale(parent[key], path, old, new)) is not None:
            parent[key] = rate
        elif dumps(parent[key]) == dumps(old[path]):
            parent[key] = new[path]
        else:
            raise SystemExit(
                f"error: {change}, but training has since changed it to {parent[key]}; change it back, or start over"
                " with --fresh"
            )
        if key not in (*_BASE_RATES, pytorch.last_rates.name):
            changes.append(change)
    return changes


def ignored_changes(saved: Sequence[dict[str, Any]], now: Record) -> list[str]:
    """Describe how an optimizer differs from saved groups that have no record of their initial settings."""
    name, new = now
    return [
        f"{key} of {name} is {value} in the checkpoint, not {new[index, key]}"
        for index, group in enumerate(saved)
        for key, value in group.items()
        if (index, key) in new and dumps(value) != dumps(new[index, key]) and (key != "lr" or "initial_lr" not in group)
    ]


def _rescale(rate: Any, path: _Path, old: Settings, new: Settings) -> Any:
    """Return a scheduled learning rate, or a list of them, for the new base rate. Returns None if that is undefined."""
    candidates = [(*path[:-1], key) for key in _BASE_RATES]
    base_path = next((candidate for candidate in candidates if candidate in old and candidate in new), path)
    is_list = isinstance(rate, list)
    columns = [item if is_list else [item] for item in (rate, old[base_path], new[base_path])]
    old_rates, old_bases, _ = columns
    if any(not isinstance(column, list) or len(column) != len(old_rates) for column in columns) or 0 in old_bases:
        return None
    if not all(isinstance(value, int | float | Tensor) for column in columns for value in column):
        return None
    rates = [new_base * (value / old_base) for value, old_base, new_base in zip(*columns, strict=True)]
    return rates if is_list else rates[0]


def _leaves(values: Any, path: _Path = ()) -> Iterator[tuple[_Path, Any]]:
    """Yield the path and the container of each value in nested dicts and lists of dicts."""
    items = values.items() if isinstance(values, dict) else enumerate(values)
    for key, value in list(items):
        is_list_of_dicts = type(value) is list and value and all(type(item) is dict for item in value)
        if type(value) is dict or is_list_of_dicts:
            yield from _leaves(value, (*path, key))
        else:
            yield (*path, key), values
