"""Finds the namespaces around a training loop, and reads and assigns their variables.

These are the script's global and local variables, the attributes of its own objects and classes, the items of its small
dicts, the variables of its closures, and the attributes of the run's modules and data.
"""

import dis
import enum
import re
from collections import Counter, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from types import CellType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.utils.data import Dataset

from muster._internals import pytorch
from muster._scan.contents import is_number
from muster._scan.exclusions import LOCAL_DECLARATION, MODULE_INTERNALS, instance_dict, local_keys
from muster._scan.graph import MISSING, Kind, fields, is_library_function, kind_of, set_field
from muster._scan.script import is_script, is_script_object, set_variable

# The start of the names of the models' attributes.
MODEL_NAME = "<model>"

# These limits leave out tables and vocabularies, and bound the cost of a step.
_MAX_DEPTH = 3
_MAX_ITEMS = 64
_MAX_NESTED_VARIABLES = 1024


class Role(enum.Enum):
    SCRIPT = enum.auto()
    MODEL = enum.auto()
    # The data and the non-persistent buffers. They are never saved, but a number may describe them.
    UNSAVED = enum.auto()
    # The items of `run.state`. The run restores them, but a number among them may describe a variable.
    STATE = enum.auto()


@dataclass(frozen=True, eq=False)
class Accessor:
    """Variables that are not the items of a dict, such as those of a function."""

    keys: Collection[str]
    read: Callable[[], Mapping[str, Any]]
    write: Callable[[str, Any], None]


@dataclass(frozen=True, eq=False)
class Namespace:
    """Some variables. The prefix of their names is the same in every process, and checkpoints hold it."""

    prefix: str
    values: dict[Any, Any] | Accessor
    role: Role = Role.SCRIPT
    # The object that has the variables, and the variable through which it was found.
    owner: object = None
    parent: "Variable | None" = None
    ignored: Container[str] = ()
    # For the code that contains the loop, the variables whose values it reads after the loop.
    results: Container[str] | None = None

    @property
    def has_items(self) -> bool:
        return self.values is self.owner

    def variables(self) -> list["Variable"]:
        """Return the current variables. A dict may get more."""
        keys = self.values.keys if isinstance(self.values, Accessor) else self.values
        if self.has_items:
            return [Variable(self, key) for key in list(islice(keys, _MAX_ITEMS)) if type(key) in (str, int)]
        names = [key for key in list(keys) if type(key) is str and not key.startswith("__")]
        return [Variable(self, name) for name in names if name not in self.ignored]

    def may_grow(self) -> bool:
        """Return whether :meth:`variables` would include a variable that is assigned for the first time."""
        return not isinstance(self.values, Accessor) and not (self.has_items and len(self.values) >= _MAX_ITEMS)

    def may_have(self, key: Any) -> bool:
        """Return whether a variable could be assigned, and is not declared local."""
        return key not in self.ignored and (not isinstance(self.values, Accessor) or key in self.values.keys)

    def is_inside(self, variable: "Variable") -> bool:
        parent = self.parent
        return parent is not None and (parent.name == variable.name or parent.namespace.is_inside(variable))


class Variable:
    """A place that may hold a value."""

    def __init__(self, namespace: Namespace, key: Any) -> None:
        self.namespace = namespace
        self.key = key
        self.name = f"{namespace.prefix}[{key!r}]" if namespace.has_items else f"{namespace.prefix}{key}"
        # False if the loop's code is known not to read the value after the loop.
        self.may_be_result = namespace.results is None or key in namespace.results

    def get(self) -> Any:
        """Return the value, or ``MISSING``."""
        values = self.namespace.values
        return (values.read() if isinstance(values, Accessor) else values).get(self.key, MISSING)

    def set(self, value: object) -> None:
        values = self.namespace.values
        if isinstance(values, Accessor):
            values.write(self.key, value)
        else:
            values[self.key] = value


def find_namespaces(
    frames: Sequence[FrameType], modules: Iterable[tuple[str, nn.Module]], data: Iterable[object], saved: Iterable[int]
) -> list[Namespace]:
    """Return the namespaces that can be reached without passing an object whose ``id`` is in ``saved``.

    The first frame contains the loop.
    """
    roots: list[Namespace] = []
    for name, module in modules:
        roots += _attributes(f"{MODEL_NAME}.{name}" if name else MODEL_NAME, module, Role.MODEL, parent=None)
    for number, part in enumerate(data):
        if kind_of(part) is Kind.OBJECT:
            roots += _attributes(f"<data {number}>", part, Role.UNSAVED, parent=None)
    for frame in frames:
        roots += _frame_namespaces(frame, results=_read_after_loop(frame) if frame is frames[0] else None)
    found: dict[str, Namespace] = {}
    seen = {*saved, *(id(root.owner) for root in roots)}
    pending = deque((root, 0) for root in roots)
    num_nested = 0
    while pending and num_nested < _MAX_NESTED_VARIABLES:
        namespace, depth = pending.popleft()
        if found.setdefault(namespace.prefix, namespace) is not namespace:
            continue
        variables = namespace.variables()
        num_nested += len(variables) if depth else 0
        for variable in variables:
            value = variable.get()
            if depth < _MAX_DEPTH and id(value) not in seen:
                seen.add(id(value))
                pending += [(inner, depth + 1) for inner in _inside(variable, value)]
    return list(found.values())


def _frame_namespaces(frame: FrameType, results: set[str] | None) -> Iterator[Namespace]:
    code = frame.f_code
    if frame.f_locals is frame.f_globals:
        yield _globals(frame.f_globals, results)
        return
    keys = dict.fromkeys((*code.co_varnames, *code.co_cellvars, *code.co_freevars))
    accessor = Accessor(keys, partial(getattr, frame, "f_locals"), partial(set_variable, frame))
    yield Namespace(f"{code.co_name}().", accessor, ignored=_declared_local(frame.f_locals), results=results)
    yield _globals(frame.f_globals)


def _read_after_loop(frame: FrameType) -> set[str]:
    """Return the names that the code after a frame's current ``for`` loop reads before it assigns them."""
    instructions = list(dis.get_instructions(frame.f_code))
    current = [each for each in instructions if each.offset <= frame.f_lasti][-1]
    end = current.argval if current.opname == "FOR_ITER" else current.offset
    is_read: dict[str, bool] = {}
    for each in instructions:
        if each.offset >= end and any(kind in each.opname for kind in ("_NAME", "_FAST", "_DEREF", "_CLOSURE")):
            # One instruction may stand for two, as STORE_FAST_LOAD_FAST does.
            names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            is_read.setdefault(names[0], each.opname.startswith("LOAD"))
            is_read.setdefault(names[-1], "LOAD" in each.opname)
    # Functions may read a variable at any time.
    for constant in frame.f_code.co_consts:
        if isinstance(constant, CodeType):
            loads = [each for each in dis.get_instructions(constant) if each.opname in ("LOAD_GLOBAL", "LOAD_DEREF")]
            is_read.update({each.argval: True for each in loads})
    return {name for name, is_result in is_read.items() if is_result}


def read_in_loop(frame: FrameType) -> set[str]:
    """Return the names that a frame's current ``for`` loop or its functions read, other than to update them."""
    instructions = list(dis.get_instructions(frame.f_code))
    current = [each for each in instructions if each.offset <= frame.f_lasti][-1]
    end = current.argval if current.opname == "FOR_ITER" else current.offset
    blocks = [[each for each in instructions if current.offset < each.offset < end]]
    blocks += [list(dis.get_instructions(each)) for each in frame.f_code.co_consts if isinstance(each, CodeType)]
    # An update such as `count += 1` has one load for its store.
    balance: Counter[str] = Counter()
    for each in chain.from_iterable(blocks):
        if any(kind in each.opname for kind in ("_NAME", "_FAST", "_DEREF", "_GLOBAL")):
            names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            for name, operation in zip(names, re.findall("LOAD|STORE", each.opname), strict=False):
                balance[name] += 1 if operation == "LOAD" else -1
    return set(+balance)


def _globals(values: dict[str, Any], results: set[str] | None = None) -> Namespace:
    module = values.get("__name__", "__main__")
    prefix = "" if module == "__main__" else f"{module}:"
    return Namespace(prefix, values, ignored=_declared_local(values), results=results)


def _declared_local(values: Mapping[str, Any]) -> list[str]:
    declared = values.get(LOCAL_DECLARATION, ())
    return [declared] if isinstance(declared, str) else list(declared)


def _inside(variable: Variable, value: Any) -> Iterator[Namespace]:
    cls = type(value)
    role = variable.namespace.role
    if cls is ModuleType:
        if is_script(value.__name__):
            yield _globals(vars(value))
    elif cls is FunctionType:
        if not is_library_function(value):
            yield _globals(value.__globals__)
            if cells := dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)):
                closure = Accessor(cells, partial(_read_cells, cells), partial(_write_cell, cells))
                yield Namespace(f"{variable.name}.", closure, role, parent=variable)
    elif cls is type:
        if is_script(value.__module__) and (keys := [key for key, item in vars(value).items() if _is_setting(item)]):
            attributes = Accessor(keys, partial(vars, value), partial(setattr, value))
            yield Namespace(f"{variable.name}.", attributes, role, parent=variable)
    elif issubclass(cls, dict):
        if len(value) <= _MAX_ITEMS and not _is_state_dict(value):
            yield Namespace(variable.name, value, role, value, variable)
    elif kind_of(value) is Kind.OBJECT:
        is_data = role is Role.UNSAVED and issubclass(cls, Dataset)
        if is_data or is_script_object(value) or issubclass(cls, nn.Module):
            yield from _attributes(variable.name, value, role, variable)


def _is_setting(attribute: object) -> bool:
    """Return whether an attribute of a class is a value, rather than a method or a property."""
    return kind_of(attribute) in (Kind.CONSTANT, Kind.ARRAY, Kind.CONTAINER)


def _is_state_dict(value: dict[Any, Any]) -> bool:
    """Return whether a dict consists of tensors, which then count as one value."""
    items = dict.values(value)
    return all(issubclass(type(item), Tensor) for item in items) and not all(map(is_number, items))


def _attributes(name: str, owner: object, role: Role, parent: Variable | None) -> Iterator[Namespace]:
    ignored = {LOCAL_DECLARATION, *local_keys(owner)}
    if isinstance(owner, nn.Module):
        ignored |= MODULE_INTERNALS
        # Most attributes are the sizes of layers. A real number among them is a rate, which a schedule may change.
        ignored |= {key for key in getattr(type(owner), "__constants__", ()) if type(vars(owner).get(key)) is not float}
        if keys := sorted(pytorch.non_persistent_buffers(owner) - ignored):
            buffers = Accessor(keys, partial(pytorch.own_buffers, owner), partial(setattr, owner))
            yield Namespace(f"{name}._buffers.", buffers, Role.UNSAVED, parent=parent)
        # The running statistics of a normalization layer change, but its output in training does not use them.
        has_state = role is Role.SCRIPT and not isinstance(owner, pytorch.NormBase)
        if has_state and (keys := sorted(pytorch.own_buffers(owner).keys() - {*keys, *ignored})):
            buffers = Accessor(keys, partial(pytorch.own_buffers, owner), partial(setattr, owner))
            yield Namespace(f"{name}.buffers.", buffers, role, parent=parent)
    values = fields(owner)
    if values is instance_dict(owner):
        yield Namespace(f"{name}.", values, role, owner, parent, ignored)
    else:
        slots = Accessor(list(values), partial(fields, owner), partial(set_field, owner))
        yield Namespace(f"{name}.", slots, role, owner, parent, ignored)


def _read_cells(cells: Mapping[str, CellType]) -> dict[str, Any]:
    values = {}
    for key, cell in cells.items():
        # A cell is empty until its variable is assigned.
        with suppress(ValueError):
            values[key] = cell.cell_contents
    return values


def _write_cell(cells: Mapping[str, CellType], key: str, value: object) -> None:
    cells[key].cell_contents = value
