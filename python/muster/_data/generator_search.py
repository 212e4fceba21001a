"""Finds the random generators that an object, such as a dataset, can draw from.

The path by which this search first reaches a generator determines its seeds. Its order must therefore never change, and
differs from that of the scanner.
"""

import dis
import random
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from logging import Logger
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from muster._origin import is_installed
from muster._scan.generators import GENERATORS, GLOBAL_GENERATORS
from muster._scan.graph import function_variables, is_library_function

DATA_TYPES = frozenset({type(None), bool, int, float, str, bytes, np.ndarray, torch.Tensor})

# A container is searched beyond this many items only if they have a generator. Most long containers hold samples.
_NUM_PROBED_ITEMS = 32
_MAX_DEPTH = 16


class GeneratorSearch:
    """A search through attributes, containers, closures, and the global variables of the program's own code."""

    def __init__(self, owners: tuple[Any, ...]) -> None:
        # The generators, by the path that has first reached them.
        self.generators: dict[str, Any] = {}
        # The depth and the attributes of each object.
        self.objects: list[tuple[int, dict[str, Any]]] = []
        self._seen: dict[int, Any] = {id(generator): generator for generator in GLOBAL_GENERATORS}
        self._visit(owners, "", depth=0)

    def _visit(self, value: object, path: str, depth: int) -> None:
        if type(value) in DATA_TYPES or id(value) in self._seen or depth > _MAX_DEPTH:
            return
        self._seen[id(value)] = value
        if not issubclass(type(value), GENERATORS):
            for name, member in self._members(value, depth):
                if type(member) not in DATA_TYPES:
                    self._visit(member, f"{path}.{name}", depth + 1)
        elif not isinstance(value, random.SystemRandom):
            self.generators[path] = value

    def _members(self, value: Any, depth: int) -> Iterator[tuple[Any, Any]]:
        kind = type(value)
        if issubclass(kind, ModuleType | Logger) or str(kind.__module__).startswith("muster."):
            return
        if kind is FunctionType:
            yield from _variables(value)
        elif kind in (MethodType, BuiltinMethodType, staticmethod, classmethod, property, partial):
            names = ("__self__", "__func__", "fget", "func", "args", "keywords")
            yield from ((name, getattr(value, name, None)) for name in names)
        elif issubclass(kind, type):
            for base in value.__mro__:
                if not is_installed(base.__module__):
                    yield from ((f"{base.__name__}.{name}", item) for name, item in list(vars(base).items()))
        else:
            yield from self._items(value)
            # `getattr` could run the `__getattr__` of a proxy.
            with suppress(AttributeError, TypeError):
                fields = object.__getattribute__(value, "__dict__")
                self.objects.append((depth, fields))
                yield from list(fields.items())
            for name in getattr(kind, "__slots__", ()):
                with suppress(AttributeError):
                    yield name, object.__getattribute__(value, name)
            yield "__class__", kind

    def _items(self, value: Any) -> Iterator[tuple[Any, Any]]:
        """Yield the items of a built-in container, without calling the methods of a subclass."""
        items: Iterator[tuple[Any, Any]]
        if issubclass(type(value), dict):
            pairs = enumerate(dict.items(value))
            items = ((key if type(key) in (str, int) else number, item) for number, (key, item) in pairs)
        elif issubclass(type(value), list):
            items = enumerate(list.__iter__(value))
        elif issubclass(type(value), tuple):
            items = enumerate(tuple.__iter__(value))
        else:
            return
        num_found = len(self.generators)
        yield from list(islice(items, _NUM_PROBED_ITEMS))
        if len(self.generators) > num_found:
            yield from list(items)


def _variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield the values that a function can use besides its arguments."""
    yield from function_variables(function)
    if not is_library_function(function):
        yield from ((name, function.__globals__.get(name)) for name in _global_names(function.__code__))


@cache
def _global_names(code: CodeType) -> list[str]:
    names = [each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"]
    nested = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return names + [name for inner in nested for name in _global_names(inner)]
