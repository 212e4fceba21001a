"""Finds the variables of the user's script, and the attributes of the objects that they refer to."""

import sys
import traceback
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy
from torch import Tensor, nn

from muster._checks.clocks import clock_of
from muster._host.libraries import is_installed
from muster._probe.values import describe

# These limits bound the cost for scripts that hold their whole dataset in variables.
_MAX_VISITED = 5000
_MAX_DEPTH = 6
_MAX_ITEMS = 16
_MAX_ELEMENTS = 1 << 16

_MODULE_INTERNALS = set(vars(nn.Module())) - {"training"}


class _Variable(NamedTuple):
    name: str
    value: Any
    depth: int
    # Whether the script is responsible for the value. The internals of libraries are only searched.
    is_own: bool


def describe_variables(saved: Iterable[Any]) -> dict[str, str]:
    """Describe the variables of the script's active frames, shortest paths first, except the objects in ``saved``."""
    pending = deque(_Variable(name, value, depth=0, is_own=True) for name, value in _frame_variables().items())
    seen = {id(value) for value in saved}
    texts = {}
    for _ in range(_MAX_VISITED):
        if not pending:
            break
        variable = pending.popleft()
        value = variable.value
        if id(value) in seen or clock_of(value):
            continue
        # Proxies and extension types may raise any error when they are inspected.
        with suppress(Exception):
            if variable.is_own and (text := _describe_briefly(value)) is not None:
                texts[variable.name] = text
            if variable.depth < _MAX_DEPTH and (members := list(_members(variable))):
                seen.add(id(value))
                pending += members
    return texts


def _frame_variables() -> dict[str, Any]:
    variables: dict[str, Any] = {}
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if _is_script(frame.f_globals.get("__name__", "")):
            variables = {**frame.f_globals, **frame.f_locals, **variables}
    return {name: value for name, value in variables.items() if not name.startswith("__")}


def _members(variable: _Variable) -> Iterator[_Variable]:
    name = variable.name
    value = variable.value
    depth = variable.depth + 1
    if isinstance(value, dict | list | tuple | deque):
        items = dict.items(value) if isinstance(value, dict) else enumerate(value)
        for key, item in islice(items, _MAX_ITEMS):
            yield _Variable(f"{name}[{describe(key)}]", item, depth, variable.is_own)
        return
    is_definition = isinstance(value, type | FunctionType)
    module = str(value.__module__ if is_definition else type(value).__module__)
    if isinstance(value, ModuleType):
        is_definition = True
        module = value.__name__
    is_script = _is_script(module)
    if module.startswith(("muster._", "logging", "tqdm")) or (is_definition and not is_script):
        return
    attributes = dict(getattr(value, "__dict__", {}))
    # A library's object that the script has created, such as a scheduler, may have unsaved state too.
    is_created = variable.depth == 0
    if isinstance(value, nn.Module):
        attributes = {key: item for key, item in attributes.items() if key not in _MODULE_INTERNALS}
        attributes.update({**value._parameters, **value._buffers, **value._modules})
        is_created = variable.is_own
    is_trainer = any(str(base.__module__).startswith("muster.") for base in type(value).__mro__)
    has_library_base = not all(_is_script(str(base.__module__)) for base in type(value).__mro__[:-1])
    for key, item in attributes.items():
        if not str(key).startswith("__"):
            is_internal = is_trainer or (has_library_base and str(key).startswith("_"))
            yield _Variable(f"{name}.{key}", item, depth, is_own=(is_script or is_created) and not is_internal)


def _describe_briefly(value: Any) -> str | None:
    if isinstance(value, dict | list | set | deque):
        return f"length {len(value)}"
    if isinstance(value, numpy.ndarray):
        return describe(value) if value.size <= _MAX_ELEMENTS else None
    if isinstance(value, Tensor) and (nn.parameter.is_lazy(value) or value.numel() > _MAX_ELEMENTS):
        return None
    return describe(value)


def _is_script(module: str) -> bool:
    """Return whether a module is the user's own. Generated code has no module in ``sys.modules``."""
    return module in sys.modules and not is_installed(module)
