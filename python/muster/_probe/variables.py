"""Describes the variables of the user's script, so that ``muster check`` can explain a difference between two runs."""

from collections.abc import Iterable, Iterator
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

import numpy
from torch import Tensor, nn

from muster._probe.values import describe
from muster._scan.clocks import PROGRAM_START, clock_of
from muster._scan.exclusions import MODULE_INTERNALS
from muster._scan.graph import Kind, Named, children, fields, kind_of, walk
from muster._scan.script import is_script, script_frames, variables_of
from muster._tensors import traversal

# These limits bound the cost for scripts that hold their whole dataset in variables.
_MAX_VISITED = 5000
_MAX_DEPTH = 6
_MAX_ITEMS = 16
_MAX_ELEMENTS = 1 << 16


def describe_variables(saved: Iterable[object]) -> dict[str, str]:
    """Describe the variables of the script's active frames, shortest paths first, except the objects in ``saved``."""
    search = _Search(variables_of(script_frames()), {id(value) for value in saved})
    texts = {}
    for name, value in islice(walk(search.variables.items(), search.expand, _MAX_DEPTH), _MAX_VISITED):
        if name not in search.own or id(value) in search.saved or clock_of(value, since=PROGRAM_START):
            continue
        if (text := _describe_briefly(value)) is not None:
            texts[name] = text
    return texts


class _Search:
    def __init__(self, variables: dict[str, object], saved: set[int]) -> None:
        self.variables = variables
        self.saved = saved
        # The names of the values for which the script is responsible. The internals of libraries are only searched.
        self.own = set(variables)

    def expand(self, name: str, value: object) -> Iterator[Named]:
        if id(value) in self.saved:
            return
        if kind_of(value) is Kind.CONTAINER:
            for path, item in islice(children(name, value), _MAX_ITEMS):
                if name in self.own:
                    self.own.add(path)
                yield path, item
            return
        bases = [str(base.__module__) for base in type(value).__mro__[:-1]]
        is_trainer = any(base.startswith("muster.") for base in bases)
        has_library_base = not all(map(is_script, bases))
        # A library's object that the script has created, such as a scheduler, may have unsaved state too.
        is_created = name in (self.own if issubclass(type(value), nn.Module) else self.variables)
        is_own = (is_created or is_script(_module_of(value))) and not is_trainer
        for key, item in _attributes(value, is_trainer).items():
            if str(key).startswith("__"):
                continue
            if is_own and not (has_library_base and str(key).startswith("_")):
                self.own.add(f"{name}.{key}")
            yield f"{name}.{key}", item


def _attributes(value: Any, is_trainer: bool) -> dict[str, object]:
    module = _module_of(value)
    if issubclass(type(value), type | FunctionType | ModuleType):
        return dict(vars(value)) if is_script(module) else {}
    if issubclass(type(value), nn.Module):
        plain = {key: item for key, item in fields(value).items() if key not in MODULE_INTERNALS}
        tensors = dict(
            [*traversal.named_parameters(value, recurse=False), *traversal.named_buffers(value, recurse=False)]
        )
        return {"training": value.training, **plain, **tensors, **dict(traversal.named_children(value))}
    if kind_of(value) is Kind.OBJECT or (is_trainer and not module.startswith("muster._")):
        return dict(fields(value))
    return {}


def _module_of(value: Any) -> str:
    if issubclass(type(value), ModuleType):
        return value.__name__
    definition = value if issubclass(type(value), type | FunctionType) else type(value)
    return str(definition.__module__)


def _describe_briefly(value: Any) -> str | None:
    kind = kind_of(value)
    if kind is Kind.CONTAINER:
        return None if isinstance(value, tuple) else f"length {len(value)}"
    if kind not in (Kind.CONSTANT, Kind.ARRAY, Kind.GENERATOR):
        return None
    if isinstance(value, numpy.ndarray) and value.size > _MAX_ELEMENTS:
        return None
    if isinstance(value, Tensor) and (nn.parameter.is_lazy(value) or value.numel() > _MAX_ELEMENTS):
        return None
    return describe(value)
