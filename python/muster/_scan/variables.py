"""Finds the variables around a training loop, and reads and assigns them.

Besides the script's global and local variables, these are the attributes of its own objects, the items of its small
dicts, the variables of its closures, and the attributes of the run's modules.
"""

import dis
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from types import CellType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn

from muster._internals import pytorch
from muster._scan.exclusions import LOCAL_DECLARATION, MODULE_INTERNALS, instance_dict, local_keys
from muster._scan.graph import MISSING, Kind, fields, is_library_function, kind_of, set_field
from muster._scan.script import is_script, is_script_object, set_variable

# These limits leave out datasets and vocabularies, and bound the cost of a step.
_MAX_DEPTH = 3
_MAX_KEYS = 64
_MAX_NESTED = 512


@dataclass(frozen=True, eq=False)
class Namespace:
    """Variables that are not the items of a dict, such as those of a function."""

    read: Callable[[], Mapping[Any, Any]]
    write: Callable[[Any, Any], None]


@dataclass(frozen=True, eq=False)
class Variable:
    """A place that holds a value. Its name is the same in every process, and checkpoints hold it."""

    name: str
    namespace: dict[Any, Any] | Namespace
    key: Any
    # The variable whose value has this one as an attribute or item.
    parent: "Variable | None" = None
    # The object whose attribute this is, if that is one of the run's modules or belongs to one.
    model_part: object = None

    def get(self) -> Any:
        """Return the value, or ``MISSING``."""
        values = self.namespace.read() if isinstance(self.namespace, Namespace) else self.namespace
        return values.get(self.key, MISSING)

    def set(self, value: object) -> None:
        if isinstance(self.namespace, Namespace):
            self.namespace.write(self.key, value)
        else:
            self.namespace[self.key] = value

    def is_inside(self, other: "Variable") -> bool:
        return self.parent is not None and (self.parent is other or self.parent.is_inside(other))


def is_number(value: object) -> bool:
    """Return whether a value is one number of Python, NumPy or PyTorch. A boolean is none."""
    if type(value) is Tensor:
        return value.numel() == 1 and not (value.requires_grad and value.is_leaf)
    return type(value) in (int, float) or issubclass(type(value), np.integer | np.floating)


def find_variables(
    frames: Iterable[FrameType], modules: Iterable[tuple[str, nn.Module]], excluded: Container[int]
) -> list[Variable]:
    """Return the variables of some frames and modules, except the objects with an ``id`` in ``excluded``.

    A variable that a frame has not assigned yet is included.
    """
    found: dict[str, Variable] = {}
    seen: set[int] = set()
    pending: deque[tuple[Variable, int]] = deque()
    for name, module in modules:
        label = f"model.{name}" if name else "model"
        pending += [(variable, 0) for variable in _attributes(label, module, parent=None, is_model=True)]
    for frame in frames:
        pending += [(variable, 0) for variable in _frame_variables(frame, seen)]
    num_nested = 0
    while pending and num_nested < _MAX_NESTED:
        variable, depth = pending.popleft()
        value = variable.get()
        if variable.name in found or id(value) in excluded:
            continue
        if _may_be_state(variable, value):
            found[variable.name] = variable
            num_nested += 1 if depth else 0
        if depth < _MAX_DEPTH and id(value) not in seen:
            pending += [(member, depth + 1) for member in _members(variable, value, seen)]
            seen.add(id(value))
    return list(found.values())


def _may_be_state(variable: Variable, value: object) -> bool:
    if value is None or value is MISSING or is_number(value):
        return True
    kind = kind_of(value)
    if variable.model_part is not None:
        return kind is Kind.ARRAY
    return kind is not Kind.SKIPPED and type(value) is not FunctionType


def _frame_variables(frame: FrameType, seen: set[int]) -> Iterator[Variable]:
    code = frame.f_code
    local = set(_declared_local(frame.f_globals))
    stores = [each for each in dis.get_instructions(code) if each.opname in ("STORE_NAME", "STORE_GLOBAL")]
    if frame.f_locals is not frame.f_globals:
        namespace = Namespace(partial(getattr, frame, "f_locals"), partial(set_variable, frame))
        local.update(_declared_local(frame.f_locals))
        for key in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            if key not in local:
                yield Variable(f"{code.co_name}.{key}", namespace, key)
    seen.add(id(frame.f_globals))
    yield from _global_variables(frame.f_globals, unassigned=[store.argval for store in stores])


def _global_variables(namespace: dict[str, Any], unassigned: Iterable[str] = ()) -> Iterator[Variable]:
    module = namespace.get("__name__", "__main__")
    prefix = "" if module == "__main__" else f"{module}."
    local = _declared_local(namespace)
    for key in (*namespace, *unassigned):
        if not key.startswith("__") and key not in local:
            yield Variable(prefix + key, namespace, key)


def _declared_local(namespace: Mapping[str, Any]) -> list[str]:
    declared = namespace.get(LOCAL_DECLARATION, ())
    return [declared] if isinstance(declared, str) else list(declared)


def _members(variable: Variable, value: Any, seen: set[int]) -> Iterator[Variable]:
    name = variable.name
    cls = type(value)
    is_model = variable.model_part is not None
    if cls is ModuleType or cls is FunctionType:
        is_own = is_script(value.__name__) if cls is ModuleType else not is_library_function(value)
        if is_model or not is_own:
            return
        namespace = vars(value) if cls is ModuleType else value.__globals__
        if id(namespace) not in seen:
            seen.add(id(namespace))
            yield from _global_variables(namespace)
        if cls is FunctionType:
            yield from (Variable(f"{name}.{key}", vars(value), key, variable) for key in vars(value))
            for key, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                closure = Namespace(partial(_read_cell, cell), partial(setattr, cell))
                yield Variable(f"{name}.{key}", closure, "cell_contents", variable)
    elif issubclass(cls, type):
        if is_script(value.__module__) and not is_model:
            attributes = Namespace(partial(vars, value), partial(setattr, value))
            keys = [key for key, item in vars(value).items() if is_number(item) and not key.startswith("__")]
            yield from (Variable(f"{name}.{key}", attributes, key, variable) for key in keys)
    elif issubclass(cls, dict):
        # The tensors of a `state_dict` count as one value.
        is_weights = all(isinstance(item, Tensor) for item in dict.values(value))
        if len(value) <= _MAX_KEYS and not is_model and (not is_weights or all(map(is_number, dict.values(value)))):
            keys = [key for key in dict.keys(value) if type(key) in (str, int)]
            yield from (Variable(f"{name}[{key!r}]", value, key, variable) for key in keys)
    elif kind_of(value) is Kind.OBJECT and (is_script_object(value) or issubclass(cls, nn.Module)):
        yield from _attributes(name, value, variable, is_model)


def _attributes(name: str, owner: object, parent: Variable | None, is_model: bool) -> Iterator[Variable]:
    values = fields(owner)
    has_slots = values is not instance_dict(owner)
    namespace = Namespace(partial(fields, owner), partial(set_field, owner)) if has_slots else values
    # An instance gets its own attribute when it first changes the default of its class.
    own_classes = [base for base in type(owner).__mro__ if is_script(base.__module__)]
    defaults = [key for base in own_classes for key, item in vars(base).items() if item is None or is_number(item)]
    ignored = local_keys(owner)
    model_part = owner if is_model else None
    if isinstance(owner, nn.Module):
        ignored |= MODULE_INTERNALS
        for key in sorted(pytorch.non_persistent_buffers(owner) - ignored):
            yield Variable(f"{name}.{key}", pytorch.own_buffers(owner), key, parent, model_part)
    for key in (*values, *defaults):
        if type(key) is str and not key.startswith("__") and key not in ignored:
            yield Variable(f"{name}.{key}", namespace, key, parent, model_part)


def _read_cell(cell: CellType) -> dict[str, Any]:
    try:
        return {"cell_contents": cell.cell_contents}
    except ValueError:
        return {}
