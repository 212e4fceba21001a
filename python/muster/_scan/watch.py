"""``Watch``: finds the variables that have changed. It runs in every step, so it never waits for a device."""

import ctypes
import operator
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain, islice, repeat
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from muster._internals import pytorch
from muster._scan.contents import MAX_BYTES, MAX_ITEMS
from muster._scan.generators import GENERATORS, state_bytes
from muster._scan.graph import MISSING, SCALARS
from muster._scan.variables import Accessor, Namespace, Variable
from muster._tensors import traversal

# The number of elements that are compared in an array which is too large to be saved.
_NUM_PROBED_ELEMENTS = 128


class Change(NamedTuple):
    variable: Variable
    value: Any
    # Whether the variable still holds the same object.
    is_in_place: bool


class Watch:
    """The variables of some namespaces, with their values at the last call.

    ``is_saved`` tells the objects, tensors and generators that the run restores, whose changes in place do not count.
    """

    def __init__(self, namespaces: Iterable[Namespace], is_saved: Callable[[object], bool]) -> None:
        self.namespaces = {namespace.prefix: namespace for namespace in namespaces}
        self._is_saved = is_saved
        self._owners = {id(namespace.values) for namespace in self.namespaces.values()}
        self.variables: dict[str, Variable] = {}
        self._forgotten: set[str] = set()
        # The variables that have never changed, and the others.
        self._quiet: dict[Variable, _Seen] = {}
        self._active: dict[Variable, _Seen] = {}
        self.accept()

    def changes(self, is_full: bool) -> list[Change]:
        """Return the changes since the last call. Without ``is_full``, only of variables that have changed before."""
        if is_full and self._quiet_summary.has_changed():
            self._discover()
            for variable, seen in list(self._quiet.items()):
                if variable.get() is not seen.value or (seen.probe and seen.probe.has_changed()):
                    self._active[variable] = self._quiet.pop(variable)
            self._summarize()
        changes = []
        for variable, (before, probe) in self._active.items():
            value = variable.get()
            if value is not before or (probe and probe.has_changed()):
                changes.append(Change(variable, value, value is before))
                self._active[variable] = self._see(value)
        return changes

    def accept(self) -> None:
        """Take all current values for unchanged ones."""
        self._discover()
        self._quiet = {variable: self._see(variable.get()) for variable in self._quiet}
        self._active = {variable: self._see(variable.get()) for variable in self._active}
        self._summarize()

    def forget(self, variables: Iterable[Variable]) -> None:
        """Stop watching some variables, and release their values."""
        for variable in variables:
            self._forgotten.add(variable.name)
            self.variables.pop(variable.name, None)
            self._active.pop(variable, None)
            if self._quiet.pop(variable, None):
                self._quiet_summary.is_stale = True

    def forget_inside(self, parent: Variable) -> list[Variable]:
        """Stop watching the object that a variable held at first, and return the variables that it had."""
        inside = [variable for variable in self.variables.values() if variable.namespace.is_inside(parent)]
        self.namespaces = {prefix: each for prefix, each in self.namespaces.items() if not each.is_inside(parent)}
        self.forget(inside)
        return inside

    def _discover(self) -> None:
        """Add the variables that have been assigned for the first time."""
        current = [variable for namespace in self.namespaces.values() for variable in namespace.variables()]
        new = [each for each in current if each.name not in self.variables and each.name not in self._forgotten]
        self.variables.update((variable.name, variable) for variable in new)
        self._quiet.update(dict.fromkeys(new, _Seen(MISSING, None)))

    def _summarize(self) -> None:
        self._quiet_summary = _Summary(self.namespaces.values(), self._quiet)

    def _see(self, value: Any) -> "_Seen":
        cls = type(value)
        if cls in SCALARS or id(value) in self._owners:
            return _Seen(value, None)
        if issubclass(cls, GENERATORS):
            return _Seen(value, None if self._is_saved(value) else _Probe([], [], [partial(state_bytes, value)]))
        containers = []
        arrays = [value]
        if issubclass(cls, (list, dict, deque, set)):
            containers.append(dict.values(value) if issubclass(cls, dict) else value)
            arrays = list(islice(containers[0], 1))
        elif issubclass(cls, nn.Module):
            # The first layers may be frozen.
            parameters = list(traversal.parameters(value))
            arrays = parameters[:1] + parameters[1:][-1:]
        tensors = [each for each in arrays if type(each) in (Tensor, nn.Parameter) and not each.is_inference()]
        readers = [partial(_array_bytes, each) for each in arrays if type(each) is np.ndarray]
        if not (containers or tensors or readers) or self._is_saved(value):
            return _Seen(value, None)
        tensors = [each for each in tensors if not self._is_saved(each)]
        readers += [partial(_host_bytes, each) for each in tensors if each.is_cpu]
        return _Seen(value, _Probe(containers, tensors, list(readers)))


def _host_bytes(tensor: Tensor) -> bytes:
    """Return a small tensor's memory, or the start of a large one's. ``.data`` changes it without the version."""
    if tensor.is_cpu and tensor.layout is torch.strided and not tensor.is_nested and tensor.is_contiguous():
        size = tensor.nbytes
        # `numpy()` would prevent the tensor from being resized. FSDP frees the memory of its tensors.
        if size <= tensor.untyped_storage().nbytes() and tensor.data_ptr():
            length = size if size <= MAX_BYTES else _NUM_PROBED_ELEMENTS * tensor.element_size()
            return ctypes.string_at(tensor.data_ptr(), length)
    return b""


def _array_bytes(array: np.ndarray[Any, Any]) -> bytes:
    return (array if array.nbytes <= MAX_BYTES else array.flat[:_NUM_PROBED_ELEMENTS]).tobytes()


class _Probe:
    """The items of some containers, the version counters of some tensors, and the results of some functions.

    Of a long container, it has only the first item.
    """

    def __init__(self, containers: list[Any], tensors: list[Any], readers: list[Callable[[], bytes]]) -> None:
        self.containers = containers
        self.tensors = tensors
        self.readers = readers
        self._limits = [MAX_ITEMS if len(container) <= MAX_ITEMS else 1 for container in containers]
        self._values = self._read_values()
        self._items = list(self._read_items())

    def has_changed(self) -> bool:
        return self._read_values() != self._values or any(map(operator.is_not, self._read_items(), self._items))

    def _read_values(self) -> list[object]:
        contents = [read() for read in self.readers]
        return [*map(len, self.containers), *map(pytorch.tensor_version, self.tensors), *contents]

    def _read_items(self) -> Iterator[object]:
        return chain.from_iterable(map(islice, self.containers, self._limits))


class _Seen(NamedTuple):
    value: Any
    probe: _Probe | None


class _Summary:
    """Tells in a few calls whether any of many variables has changed, or a namespace has got another one."""

    def __init__(self, namespaces: Collection[Namespace], variables: dict[Variable, _Seen]) -> None:
        self._growing: list[Any] = [each.values for each in namespaces if each.may_grow()]
        self._sizes = list(map(len, self._growing))
        in_dicts: list[Variable] = []
        by_accessor: dict[Accessor, list[Variable]] = {}
        for variable in variables:
            values = variable.namespace.values
            members = by_accessor.setdefault(values, []) if isinstance(values, Accessor) else in_dicts
            members.append(variable)
        self._dicts: list[Any] = [variable.namespace.values for variable in in_dicts]
        self._keys = [variable.key for variable in in_dicts]
        self._accessors = [(each.read, [member.key for member in members]) for each, members in by_accessor.items()]
        self._values = [variables[variable].value for variable in chain(in_dicts, *by_accessor.values())]
        probes = [seen.probe for seen in variables.values() if seen.probe]
        containers = [container for probe in probes for container in probe.containers]
        tensors = [tensor for probe in probes for tensor in probe.tensors]
        self._probe = _Probe(containers, tensors, [read for probe in probes for read in probe.readers])
        self.is_stale = False

    def has_changed(self) -> bool:
        values: Iterator[Any] = map(dict.get, self._dicts, self._keys, repeat(MISSING))
        for read, keys in self._accessors:
            values = chain(values, map(read().get, keys, repeat(MISSING)))
        if self.is_stale or any(map(operator.is_not, values, self._values)):
            return True
        return list(map(len, self._growing)) != self._sizes or self._probe.has_changed()
