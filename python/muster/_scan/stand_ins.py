"""Tensors, arrays and real numbers that pass each operation to a function. See ``influence``."""

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from muster._internals import pytorch

# Takes an operation, its name, and its positional and keyword arguments.
Call = Callable[[Callable[..., Any], str, Any, dict[str, Any]], Any]

_LINK = "_muster_link"
_ARITHMETIC = ("add", "sub", "mul", "truediv", "pow")
_ARRAY_METHODS = (
    "__getitem__",
    "__setitem__",
    "__reduce_ex__",
    "__repr__",
    "astype",
    "copy",
    "fill",
    "mean",
    "reshape",
)


class _Link(NamedTuple):
    original: Any
    call: Call
    memory: Any


def create_stand_in(value: Any, call: Call, memory: object) -> Any:
    """Return a stand-in that shares the memory of a value. :func:`memory_of` returns ``memory``."""
    stand_in: Any
    if isinstance(value, Tensor):
        stand_in = value.detach().as_subclass(_Tensor)
    elif isinstance(value, np.ndarray):
        stand_in = value.view(_Array)
    else:
        stand_in = _Float(value) if type(value) is float else _NumpyFloat(value)
    vars(stand_in)[_LINK] = _Link(value, call, memory)
    return stand_in


def is_stand_in(value: object) -> bool:
    return type(value) in (_Tensor, _Array, _Float, _NumpyFloat)


def original_of(value: Any) -> Any:
    """Return the value that a stand-in stands for. Any other value is returned as it is."""
    if not is_stand_in(value):
        return value
    link = vars(value).get(_LINK)
    # Some methods of NumPy create instances of the subclass themselves.
    return np.ndarray.view(value, np.ndarray) if link is None else link.original


def memory_of(value: Any) -> Any:
    link = vars(value).get(_LINK) if is_stand_in(value) else None
    return link and link.memory


def retire(tensor: Tensor) -> None:
    """Turn a stand-in that the program has kept into an ordinary tensor."""
    del vars(tensor)[_LINK]
    tensor.__class__ = Tensor


def _call(owner: Any, function: Callable[..., Any], name: str, args: Any, kwargs: dict[str, Any] | None) -> Any:
    if link := vars(owner).get(_LINK):
        return link.call(function, name, args, kwargs or {})
    return function(*_originals(args), **{key: _originals(value) for key, value in (kwargs or {}).items()})


def _originals(value: Any) -> Any:
    return type(value)(map(_originals, value)) if type(value) in (list, tuple) else original_of(value)


def _find(value: Any) -> Any:
    """Return the first stand-in among nested arguments, or None."""
    if isinstance(value, list | tuple | dict):
        found = map(_find, value.values() if isinstance(value, dict) else value)
        return next((each for each in found if each is not None), None)
    return value if is_stand_in(value) else None


def _torch_function(function: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None) -> Any:
    # Compiled code is not followed.
    if not pytorch.is_compiling() and (owner := _find((args, kwargs))) is not None:
        return _call(owner, function, getattr(function, "__name__", ""), args, kwargs)
    with pytorch.ignoring_subclasses():
        return function(*args, **(kwargs or {}))


def _array_ufunc(self: Any, ufunc: np.ufunc, method: str, *args: Any, **kwargs: Any) -> Any:
    if len(kwargs.get("out", ())) == 1:
        (kwargs["out"],) = kwargs["out"]
    name = "add_" if method == "at" else ufunc.__name__
    return _call(self, getattr(ufunc, method), name, args, kwargs)


class _Tensor(Tensor):
    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _torch_function(func, types, args, kwargs)


class _Array(np.ndarray):
    # With `__torch_function__`, `torch.Tensor(array)` would fail.
    __array_ufunc__: Any = _array_ufunc

    def __array_function__(self, func: Callable[..., Any], types: Any, args: Any, kwargs: Any) -> Any:
        return _call(self, func, func.__name__, args, kwargs)


class _Float(float):
    __array_ufunc__ = _array_ufunc
    __torch_function__ = staticmethod(_torch_function)


class _NumpyFloat(np.float64):
    __array_ufunc__ = _array_ufunc
    __torch_function__ = staticmethod(_torch_function)


def _forward(cls: type, name: str, function: Callable[..., Any]) -> None:
    setattr(cls, name, lambda self, *args, **kwargs: _call(self, function, name, (self, *args), kwargs))


def _forward_method(cls: type, name: str) -> None:
    _forward(cls, name, lambda value, *args, **kwargs: getattr(value, name)(*args, **kwargs))


def _forward_operator(cls: type, name: str) -> None:
    function = getattr(operator, name)
    _forward(cls, f"__{name}__", function)
    _forward(cls, f"__r{name}__", lambda right, left: function(left, right))


for _name in _ARRAY_METHODS:
    _forward_method(_Array, _name)
for _class in (_Float, _NumpyFloat):
    for _name in _ARITHMETIC:
        _forward_operator(_class, _name)
    for _name in ("__neg__", "__abs__", "__repr__"):
        _forward_method(_class, _name)
    _forward(_class, "__reduce_ex__", lambda value, _: (type(value), (value,)))
