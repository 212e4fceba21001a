"""Restores attributes from the states of earlier releases, which had them among the trainer's values."""

from typing import Any

from torch import Tensor, nn

from muster._adapter.attributes import AttributeTracker
from muster._adapter.codec import fill
from muster._adapter.lists import unpack_list
from muster._serialize import loads
from muster._types import StateDict
from muster.lightning._code import assigned_attributes


def load_attributes(state: StateDict, tracker: AttributeTracker, datasets: list[Any]) -> None:
    """Restore the attributes of a ``Progress.state_dict()`` with the key ``datasets``, and keep saving them."""
    names = {id(owner.value): name for name, owner in tracker.owners.items()}
    restored = []
    for (number, key), data in state["datasets"]:
        if number < len(datasets):
            vars(datasets[number])[key] = loads(data)
            restored.append((names[id(datasets[number])], key))
    for (name, key), data in state["attributes"]["values"]:
        if name not in tracker.owners:
            continue
        values = vars(tracker.owners[name].value)
        current = values.get(key)
        value: Any = unpack_list(data, loads) if isinstance(data, list) else loads(data)
        restored.append((name, key))
        if isinstance(current, nn.Module):
            current.load_state_dict(value)
        elif id(current) in names and isinstance(value, dict):
            vars(current).update(value)
            restored += [(names[id(current)], inner) for inner in value]
        elif isinstance(current, Tensor) and isinstance(value, Tensor):
            values[key] = value.to(current.device)
        else:
            values[key] = fill(current, value)
    tracker.adopt(restored)


def timer_owners(parts: list[object]) -> list[Any]:
    """Return the parts that lack an attribute from the start of an epoch. Earlier releases left out timers."""
    hooks = ("on_train_epoch_start", "on_validation_start", "on_validation_epoch_start")
    return [
        part
        for part in parts
        if any(getattr(part, key, None) is None for hook in hooks for key in assigned_attributes(getattr(part, hook)))
    ]
