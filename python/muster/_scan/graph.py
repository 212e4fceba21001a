"""The kinds of Python values, and how to reach the values inside them without running the program's code."""

import array
import ctypes
import datetime
import decimal
import enum
import fractions
import re
import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    FunctionType,
    GeneratorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
)
from typing import Any

import numpy as np
import torch
from torch import Tensor

from muster._origin import is_installed
from muster._scan.exclusions import instance_dict, is_skipped
from muster._scan.generators import GENERATORS

SCALARS = frozenset({type(None), bool, int, float, str, bytes})
CONTAINERS = (list, tuple, dict, deque, set)

# The value of an attribute that does not exist.
MISSING: Any = object()

_NUMBERS = (complex, decimal.Decimal, fractions.Fraction, np.generic)
_DATES = (datetime.date, datetime.time, datetime.timedelta)
_CONSTANTS = (*SCALARS, *_NUMBERS, *_DATES, enum.Enum, range, slice, re.Pattern, PurePath)
_DESCRIPTORS = (np.dtype, torch.dtype, torch.device)
_BUFFERS = (bytearray, memoryview, array.array, ctypes.Array, ctypes.c_int.__bases__[0])
_SOURCES_OF_BITS = (np.random.BitGenerator, np.random.SeedSequence)
_ITERATOR_MODULES = ("builtins", "collections", "_collections", "itertools")

# A value, and an expression that leads to it.
Named = tuple[str, Any]


class Kind(enum.Enum):
    # An immutable value, such as a number or a path.
    CONSTANT = enum.auto()
    # See `exclusions`.
    SKIPPED = enum.auto()
    # A tensor or a NumPy array.
    ARRAY = enum.auto()
    GENERATOR = enum.auto()
    CONTAINER = enum.auto()
    # An object whose state is not in attributes, such as an iterator. See `hidden_state`.
    OPAQUE = enum.auto()
    OBJECT = enum.auto()


def kind_of(value: object) -> Kind:
    return _kind_of_class(type(value))  # type: ignore[arg-type]


def fields(value: object) -> dict[str, Any]:
    """Return the attributes and slots of an object, or the variables that a function keeps between calls."""
    namespace = instance_dict(value)
    if type(value) is FunctionType:
        if is_library_function(value):
            return {}
        return {**namespace, **dict(function_variables(value))}
    slots = _slots(type(value))  # type: ignore[arg-type]
    if not slots:
        # Some dicts serve as their own namespace.
        return {} if namespace is value else namespace
    values = dict(namespace)
    for name, slot in slots.items():
        # A slot is empty until it is assigned.
        with suppress(AttributeError):
            values[name] = slot.__get__(value)
    return values


def set_field(owner: object, key: str, value: object) -> None:
    """Set an attribute or a slot, or delete it if ``value`` is ``MISSING``."""
    slot = _slots(type(owner)).get(key)  # type: ignore[arg-type]
    if slot is None:
        if value is MISSING:
            instance_dict(owner).pop(key, None)
        else:
            instance_dict(owner)[key] = value
    elif value is not MISSING:
        slot.__set__(owner, value)
    elif key in fields(owner):
        slot.__delete__(owner)


def items(container: Any) -> Iterable[tuple[Any, Any]]:
    """Return the keys or indices of a container with its items, without calling the methods of a subclass."""
    if isinstance(container, dict):
        return dict.items(container)
    base = next(base for base in (*CONTAINERS, frozenset) if isinstance(container, base))
    return enumerate(base.__iter__(container))


def children(name: str, value: object) -> Iterator[Named]:
    """Yield the items of a container, or the fields of an object."""
    kind = kind_of(value)
    if kind is Kind.CONTAINER:
        for number, (key, item) in enumerate(items(value)):
            label = key if type(key) in SCALARS else number
            yield f"{name}[{label!r}]", item
    elif kind is Kind.OBJECT:
        for key, item in list(fields(value).items()):
            yield f"{name}.{key}", item


def walk(
    roots: Iterable[Named], expand: Callable[[str, Any], Iterable[Named]] = children, max_depth: int = sys.maxsize
) -> Iterator[Named]:
    """Yield the roots and the values that ``expand`` finds in them, nearest first. Each value is expanded once."""
    expanded: dict[int, object] = {}
    pending = deque((name, value, 0) for name, value in roots)
    while pending:
        name, value, depth = pending.popleft()
        yield name, value
        if depth < max_depth and type(value) not in SCALARS and id(value) not in expanded:
            expanded[id(value)] = value
            pending += [(path, item, depth + 1) for path, item in expand(name, value)]


def hidden_state(value: Any) -> object:
    """Return plain values that describe an object of the kind ``OPAQUE``."""
    if isinstance(value, _BUFFERS):
        return np.frombuffer(value, dtype=np.uint8)  # type: ignore[call-overload]
    if isinstance(value, MethodType | BuiltinMethodType):
        return value.__self__, getattr(value, "__func__", None) or value.__name__
    if isinstance(value, _SOURCES_OF_BITS):
        return value.state
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, MappingProxyType):
        return dict(value)
    if isinstance(value, GeneratorType):
        frame = value.gi_frame
        return frame and (frame.f_lasti, dict(frame.f_locals), value.gi_yieldfrom)
    if _is_pandas(type(value)):
        if hasattr(type(value), "to_flat_index"):
            value = value.to_flat_index()
        columns = value.items() if value.ndim == 2 else [(value.name, value)]
        return [(name, _column_values(column)) for name, column in columns]
    return _iterator_position(value)


def function_variables(function: FunctionType) -> Iterator[Named]:
    """Yield the default arguments of a function, and the variables of its closure."""
    yield "__defaults__", function.__defaults__
    yield "__kwdefaults__", function.__kwdefaults__
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # A cell is empty until its variable is assigned.
        with suppress(ValueError):
            yield name, cell.cell_contents


def is_library_function(function: FunctionType) -> bool:
    # A decorator copies `__module__` from the function that it wraps.
    return is_installed(function.__globals__.get("__name__", ""))


@lru_cache(maxsize=4096)
def _kind_of_class(cls: type) -> Kind:
    if issubclass(cls, (*_CONSTANTS, *_DESCRIPTORS)):
        return Kind.CONSTANT
    if issubclass(cls, (Tensor, np.ndarray)):
        return Kind.ARRAY
    if issubclass(cls, GENERATORS):
        return Kind.GENERATOR
    if is_skipped(cls):
        return Kind.SKIPPED
    if issubclass(cls, (*CONTAINERS, frozenset)):
        return Kind.CONTAINER
    is_builtin_iterator = hasattr(cls, "__next__") and cls.__module__ in _ITERATOR_MODULES
    is_wrapper = issubclass(cls, MethodType | BuiltinMethodType | partial | MappingProxyType)
    if is_builtin_iterator or is_wrapper or issubclass(cls, (*_BUFFERS, *_SOURCES_OF_BITS)) or _is_pandas(cls):
        return Kind.OPAQUE
    return Kind.OBJECT


@lru_cache(maxsize=4096)
def _slots(cls: type) -> dict[str, MemberDescriptorType]:
    return {
        name: member
        for base in reversed(cls.__mro__)
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    }


def _is_pandas(cls: type) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and issubclass(cls, (pandas.DataFrame, pandas.Series, pandas.Index))


def _column_values(column: Any) -> object:
    if hasattr(column.array, "codes"):
        return column.array.codes, _column_values(column.array.categories)
    if isinstance(column.dtype, np.dtype) or column.dtype.kind != "O":
        return column.to_numpy()
    # Periods and intervals would become new objects in each call.
    return column.astype(str).to_numpy()


def _iterator_position(iterator: Iterator[object]) -> object:
    # Python 3.12 deprecates this for `itertools`. Where it fails, the iterator is reported as not comparable.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return iterator.__reduce__()[1:]
