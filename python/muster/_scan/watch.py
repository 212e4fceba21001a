"""``Watch``: finds the variables that have changed. It runs three times per step, so it compares only identities."""

import operator
from collections.abc import Callable, Container, Iterable
from functools import partial
from itertools import compress, count, repeat
from typing import Any, NamedTuple

from torch import Tensor, nn

from muster._internals import pytorch
from muster._scan.graph import MISSING, SCALARS, items
from muster._scan.variables import Namespace, Variable

# Returns a value that changes when an object is changed in place.
_Probe = Callable[[], object]


class Change(NamedTuple):
    variable: Variable
    value: Any
    # Whether the variable still holds the same object.
    is_in_place: bool


class Watch:
    """Some variables, with their values at the last call. ``is_saved`` tells the tensors that the run saves."""

    def __init__(self, variables: Iterable[Variable], is_saved: Callable[[Tensor], bool]) -> None:
        self._is_saved = is_saved
        self._probes: dict[Variable, tuple[_Probe, object]] = {}
        self._arrange(list(variables))
        self._values = self._read()
        for variable, value in zip(self._variables, self._values, strict=True):
            self._add_probe(variable, value)

    def changes(self) -> list[Change]:
        """Return the changes since the last call."""
        values = self._read()
        changes = []
        for index in compress(count(), map(operator.is_not, values, self._values)):
            variable = self._variables[index]
            changes.append(Change(variable, values[index], is_in_place=False))
            self._add_probe(variable, values[index])
        self._values = values
        for variable, (probe, before) in self._probes.items():
            if (after := probe()) != before:
                self._probes[variable] = probe, after
                changes.append(Change(variable, variable.get(), is_in_place=True))
        return changes

    def accept(self, variable: Variable) -> None:
        """Take the current value of a variable for an unchanged one."""
        if variable in self._variables:
            value = self._values[self._variables.index(variable)] = variable.get()
            self._add_probe(variable, value)

    def remove(self, variables: Container[Variable]) -> None:
        """Stop watching some variables, and release their values."""
        values = dict(zip(self._variables, self._values, strict=True))
        self._arrange([variable for variable in self._variables if variable not in variables])
        self._values = [values[variable] for variable in self._variables]
        self._probes = {variable: probe for variable, probe in self._probes.items() if variable not in variables}

    def _arrange(self, variables: list[Variable]) -> None:
        """Order the variables so that reading them takes few calls."""
        self._variables = []
        self._dicts: list[dict[Any, Any]] = []
        others: dict[Namespace, list[Variable]] = {}
        for variable in variables:
            if isinstance(variable.namespace, Namespace):
                others.setdefault(variable.namespace, []).append(variable)
            else:
                self._variables.append(variable)
                self._dicts.append(variable.namespace)
        self._keys = [variable.key for variable in self._variables]
        self._others = [(namespace.read, [each.key for each in members]) for namespace, members in others.items()]
        self._variables += [variable for members in others.values() for variable in members]

    def _read(self) -> list[Any]:
        values = list(map(dict.get, self._dicts, self._keys, repeat(MISSING)))
        for read, keys in self._others:
            values += map(read().get, keys, repeat(MISSING))
        return values

    def _add_probe(self, variable: Variable, value: Any) -> None:
        cls = type(value)
        probe: _Probe | None = None
        if issubclass(cls, (dict, list)):
            probe = partial(_sample_items, value) if self._has_version(_first_item(value)) else value.__len__
        elif cls not in SCALARS:
            tensor = next(value.parameters(), None) if issubclass(cls, nn.Module) else value
            probe = partial(pytorch.tensor_version, tensor) if self._has_version(tensor) else None
        if probe:
            self._probes[variable] = probe, probe()
        else:
            self._probes.pop(variable, None)

    def _has_version(self, value: Any) -> bool:
        return _has_version(value) and not self._is_saved(value)


def _has_version(value: Any) -> bool:
    return type(value) in (Tensor, nn.Parameter) and not value.is_inference()


def _first_item(container: Any) -> object:
    return next((item for _, item in items(container)), None)


def _sample_items(container: dict[Any, Any] | list[Any]) -> object:
    first: Any = next(iter(container.values() if isinstance(container, dict) else container), None)
    return len(container), id(first), _has_version(first) and pytorch.tensor_version(first)
