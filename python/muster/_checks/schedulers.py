"""Finds learning rate schedulers that step during training, but are not part of the training state."""

import gc
from typing import Any

from muster._serialize import dumps, state_dict_of
from muster._state.state import State


class UnsavedSchedulers:
    """Watches the schedulers of a run's optimizers. One that has stepped only before the loop is harmless."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._stage = self._current_stage()
        # The attributes of each scheduler and its initial `last_epoch`, by the id of those attributes.
        self._schedulers = {id(fields): (fields, fields["last_epoch"]) for fields in _find(state)}

    def has_any_stepped(self) -> bool:
        """Return whether a restart would now lose the position of a scheduler."""
        if (stage := self._current_stage()) != self._stage:
            self._stage = stage
            self._schedulers = {id(fields): (fields, 0) for fields in _find(self._state)} | self._schedulers
        for key, (fields, initial) in list(self._schedulers.items()):
            if fields["last_epoch"] > max(initial, 0):
                if not self._is_saved(fields):
                    return True
                del self._schedulers[key]
        return False

    def _is_saved(self, fields: dict[str, Any]) -> bool:
        """Return whether the state depends on a scheduler's position, as it does if any ``state_dict`` includes it."""
        expected = self._serialize_objects()
        position = fields["last_epoch"]
        fields["last_epoch"] = position + 1
        try:
            return self._serialize_objects() != expected
        finally:
            fields["last_epoch"] = position

    def _serialize_objects(self) -> bytes:
        return dumps([[state_dict_of(part) for part in self._state.others], self._state.extra_states.values()])

    def _current_stage(self) -> list[object]:
        """Return values that change when the program may have created a scheduler. A search visits all objects."""
        groups = [group for optimizer in self._state.optimizers for group in optimizer.param_groups]
        return [self._state.position.get("phase", 0), *("initial_lr" in group for group in groups)]


def _find(state: State) -> list[dict[str, Any]]:
    """Return the attributes of the schedulers that refer to the run's optimizers, but are not part of its state."""
    known = set()
    pending = list(state.others)
    while pending:
        attributes = getattr(pending.pop(), "__dict__", {})
        if id(attributes) not in known:
            known.add(id(attributes))
            # A scheduler's state includes that of the schedulers that it wraps.
            pending += [item for value in attributes.values() for item in _items(value) if hasattr(item, "optimizer")]
    # Depending on the Python version, an attribute is referred to by its object or by the object's dict.
    referrers = gc.get_referrers(*state.optimizers)
    dicts = [referrer if type(referrer) is dict else getattr(referrer, "__dict__", {}) for referrer in referrers]
    # A script's global variables may have the same names as a scheduler's attributes.
    dicts = [fields for fields in dicts if id(fields) not in known and "__name__" not in fields]
    return [fields for fields in dicts if "last_epoch" in fields and ("base_lrs" in fields or "patience" in fields)]


def _items(value: Any) -> list[object]:
    if type(value) is dict:
        return list(value.values())
    return list(value) if type(value) in (list, tuple) else [value]
