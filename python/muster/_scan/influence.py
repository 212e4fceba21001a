"""``Trace``: measures whether the values of some variables reach the gradient of a micro-batch. See ADR 89.

During the micro-batch, each variable holds a stand-in. An operation on a stand-in runs on the original, so its result
is the usual one. That result is a stand-in again, until it needs a gradient: a hook then tells whether it gets one.
"""

import operator
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from muster._internals import pytorch
from muster._scan import stand_ins
from muster._scan.stand_ins import create_stand_in, is_stand_in, original_of
from muster._scan.variables import Variable

# The operations in place whose result depends on the old values. All others overwrite them.
_UPDATES = {"add", "sub", "subtract", "mul", "multiply", "div", "divide", "truediv", "lerp", "addcmul", "addcdiv"}
_UPDATES |= {"addmm", "index_add", "scatter_add", "pow", "clamp", "maximum", "minimum"}
_OPERATORS_IN_PLACE = {"__iadd__", "__isub__", "__imul__", "__itruediv__", "__idiv__", "__ipow__"}
# Python expects an exact `float` from the first, and the second may return millions.
_CONVERSIONS = ("__float__", "tolist")

# The number of items that are traced in a container. A queue loses its first ones.
_NUM_TRACED_ITEMS = 32
# The numbers of items at each end that are searched for stand-ins, in a container and in those inside it.
_NUM_SEARCHED_ITEMS = (128, 16, 2)

# A larger tensor is compared by its sum.
_MAX_COPIED_ELEMENTS = 1 << 20


class _Read:
    """A use of the values that a variable had before the micro-batch."""

    def __init__(self, name: str, original: Any, get: Callable[[], Any]) -> None:
        self.name = name
        self.original = original
        self.has_reached_gradient = False
        self._get = get
        self._before = _summary(get())

    def has_changed(self) -> bool:
        now = _summary(self._get())
        return bool(((now != self._before) & (now == now)).any())


@dataclass
class _Memory:
    """The origin of the values in a stand-in and in its views."""

    reads: set[_Read] = field(default_factory=set)
    # The variable's name and its value, as long as this is the value that it had before the micro-batch.
    source: tuple[str, Any] | None = None


class Trace:
    """The findings of one micro-batch."""

    def __init__(self) -> None:
        # The variables whose old values have reached the gradient.
        self.used: set[str] = set()
        # Those of them in which the micro-batch has also changed these values, unlike those of a cache.
        self.carried: set[str] = set()
        self._reads: list[_Read] = []
        self._tensors: list[weakref.ref[Tensor]] = []
        self._has_arrays = False
        self._is_active = False

    @contextmanager
    def following(self, variables: Iterable[Variable], others: Callable[[], Iterable[Variable]]) -> Iterator[None]:
        """Enclose the micro-batch. ``others`` returns all variables that may have got a stand-in at its end."""
        traced = {variable.name: variable for variable in variables}
        self._is_active = True
        for name, variable in traced.items():
            _replace(variable, partial(self._create_source, name), [_NUM_TRACED_ITEMS], both_ends=False)
        try:
            with ExitStack() as patches:
                # These functions do not ask their argument.
                for patch in pytorch.FROM_NUMPY if self._has_arrays else ():
                    patches.enter_context(patch.installed(partial(self._call_patched, patch.current())))
                yield
        finally:
            self._is_active = False
            for variable in (*traced.values(), *others()):
                _replace(variable, original_of, _NUM_SEARCHED_ITEMS, both_ends=True)
            for reference in self._tensors:
                if (tensor := reference()) is not None:
                    stand_ins.retire(tensor)
        for read in self._reads:
            if read.has_reached_gradient:
                self.used.add(read.name)
                if _is_replaced(read.original, traced[read.name].get()) or read.has_changed():
                    self.carried.add(read.name)
        self._reads = []

    def call(self, function: Callable[..., Any], name: str, args: Any, kwargs: dict[str, Any]) -> Any:
        """Run an operation on the originals of its arguments."""
        operands: list[Any] = []

        def unwrap(value: Any) -> Any:
            if is_stand_in(value):
                operands.append(value)
            return original_of(value)

        plain_args = _map(args, unwrap)
        plain_kwargs = _map(kwargs, unwrap)
        run = partial(function, *plain_args, **plain_kwargs)
        operands = [each for each in operands if stand_ins.memory_of(each) is not None]
        if not self._is_active or name.endswith("_like") or name.startswith("new_"):
            return run()
        first = args[0] if args else None
        if name == "to" or name.endswith("_as"):
            operands = [each for each in operands if each is first]
        target = kwargs.get("out")
        is_in_place = name in _OPERATORS_IN_PLACE or (name.endswith("_") and not name.endswith("__"))
        if is_in_place or name in ("__setitem__", "__set__", "copyto", "fill"):
            target = first
            if name.removeprefix("_foreach").removeprefix("__i").strip("_") not in _UPDATES:
                operands = [each for each in operands if each is not first]
        elif target is not None and not any(each is target for each in args):
            operands = [each for each in operands if each is not target]
        if target is not None:
            return self._write(run, target, operands)
        result = run()
        if is_stand_in(first) and _is_view(result, plain_args[0]):
            return first if result is plain_args[0] else self._wrap(result, stand_ins.memory_of(first))
        if name in _CONVERSIONS or not any(map(_may_carry, _leaves(result))):
            return result
        index = plain_args[1] if name == "__getitem__" else None
        reads = self._read(operands, indexed=first if name == "__getitem__" else None, index=index)
        return _map(result, partial(self._derive, reads))

    def _call_patched(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return self.call(function, "tensor", args, kwargs)

    def _write(self, run: Callable[[], Any], target: Any, operands: list[Any]) -> Any:
        reads = self._read(operands)
        result = run()
        for each in _leaves(target):
            if memory := stand_ins.memory_of(each):
                memory.source = None
                memory.reads = memory.reads | reads
            _hook(original_of(each), reads)
        return target if result is original_of(target) else result

    def _read(self, operands: list[Any], indexed: Any = None, index: Any = None) -> set[_Read]:
        reads: set[_Read] = set()
        for operand in operands:
            memory = stand_ins.memory_of(operand)
            reads |= memory.reads
            if memory.source:
                values = original_of(operand)
                get = partial(operator.getitem, values, index) if operand is indexed else partial(original_of, values)
                name, original = memory.source
                self._reads.append(_Read(name, original, get))
                reads.add(self._reads[-1])
        return reads

    def _derive(self, reads: set[_Read], value: Any) -> Any:
        if not reads or _hook(value, reads) or not _may_carry(value):
            return value
        return self._wrap(value, _Memory(reads))

    def _create_source(self, name: str, value: Any) -> Any:
        # The program may differentiate with respect to this very object.
        if type(value) is Tensor and value.is_leaf and value.requires_grad:
            return value
        stand_in = self._wrap(value, _Memory(source=(name, value)))
        self._has_arrays |= type(value) is np.ndarray and stand_in is not value
        return stand_in

    def _wrap(self, value: Any, memory: _Memory | None) -> Any:
        # The compiler would not know what to do with the stand-in of an array or a number.
        if not _may_carry(value) or (not isinstance(value, Tensor) and pytorch.has_compiled()):
            return value
        stand_in = create_stand_in(value, self.call, memory)
        if isinstance(value, Tensor):
            self._tensors.append(weakref.ref(stand_in))
        return stand_in


def _may_carry(value: Any) -> bool:
    """Return whether to follow a value. A boolean only selects, as the flags of a cache do."""
    if type(value) in (Tensor, torch.nn.Parameter):
        is_dense = value.layout is torch.strided and not (value.is_nested or value.is_quantized or value.is_meta)
        return is_dense and value.dtype is not torch.bool and not value.is_inference()
    return value.dtype.kind in "fiu" if type(value) is np.ndarray else type(value) in (float, np.float64)


def _hook(value: Any, reads: set[_Read]) -> bool:
    """Have a backward pass through a value mark its reads. Returns whether the value is part of a graph."""
    if not (isinstance(value, Tensor) and value.requires_grad):
        return False

    def mark(_: object) -> None:
        for read in reads:
            read.has_reached_gradient = True

    if reads and not value.is_leaf:
        value.register_hook(mark)
    return True


def _is_view(result: Any, base: Any) -> bool:
    """Return whether a result shares the memory of its operand, and needs no gradient."""
    if not (_may_carry(result) and _may_carry(base)) or getattr(result, "requires_grad", False):
        return False
    if isinstance(result, Tensor) and isinstance(base, Tensor):
        return result.untyped_storage().data_ptr() == base.untyped_storage().data_ptr()
    if isinstance(base, np.ndarray) and isinstance(result, Tensor):
        return result.data_ptr() == base.ctypes.data
    return isinstance(result, np.ndarray) and isinstance(base, np.ndarray) and np.may_share_memory(result, base)


def _summary(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.detach().clone() if value.numel() <= _MAX_COPIED_ELEMENTS else value.detach().sum()
    return np.array(value if np.size(value) <= _MAX_COPIED_ELEMENTS else value.sum())


def _is_replaced(original: Any, value: Any) -> bool:
    """Return whether a variable has another value in the place of one. A table that has grown does not count."""
    leaves = list(_leaves(value))
    if any(each is original for each in leaves):
        return False
    if type(original) in (float, np.float64):
        return not any(type(each) is type(original) and each == original for each in leaves)
    return any(getattr(each, "shape", None) == original.shape for each in leaves)


def _leaves(value: Any) -> Iterable[Any]:
    if isinstance(value, dict):
        return dict.values(value)
    return value if isinstance(value, list | tuple | deque) else [value]


def _map(value: Any, function: Callable[[Any], Any]) -> Any:
    """Apply a function to the values in nested arguments or results."""
    if isinstance(value, list | tuple):
        items = [_map(item, function) for item in value]
        if all(map(operator.is_, items, value)):
            return value
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    if type(value) is dict:
        return {key: _map(item, function) for key, item in value.items()}
    return function(value)


def _replace(variable: Variable, function: Callable[[Any], Any], limits: Sequence[int], both_ends: bool) -> None:
    """Apply a function to a variable, or to the first items of its containers. ``limits`` has their number by level."""

    def replace_in(value: Any, depth: int) -> Any:
        if depth == len(limits) or type(value) not in (list, deque, dict, tuple):
            return function(value)
        limit = limits[depth]
        if type(value) is tuple:
            items = [replace_in(item, depth + 1) for item in value[:limit]]
            return value if all(map(operator.is_, items, value)) else (*items, *value[limit:])
        keys = value if type(value) is dict else range(len(value))
        for key in {*islice(keys, limit), *islice(reversed(keys), limit if both_ends else 0)}:
            if (item := replace_in(value[key], depth + 1)) is not value[key]:
                value[key] = item
        return value

    current = variable.get()
    if (replacement := replace_in(current, depth=0)) is not current:
        variable.set(replacement)
