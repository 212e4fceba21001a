"""Serialization of plain Python values and tensors. Loading executes no code, and equal values give equal bytes."""

import io
import pickle
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

# Types allowed in addition to numbers, strings and built-in containers.
_ALLOWED_TYPES = {
    "collections.Counter",
    "collections.OrderedDict",
    "collections.defaultdict",
    "collections.deque",
    "builtins.list",
    "builtins.int",
    "builtins.float",
    "numpy.core.multiarray.scalar",
    "numpy._core.multiarray.scalar",
    "numpy.core.multiarray._reconstruct",
    "numpy._core.multiarray._reconstruct",
    "numpy.dtype",
    "numpy.ndarray",
    "torch.Size",
}


class UnserializableError(TypeError, pickle.UnpicklingError):
    """A value in the training state that could not be restored after a failure."""


class _BasePickler(pickle.Pickler):
    def __init__(self, output: io.BytesIO) -> None:
        super().__init__(output, protocol=4)
        # Disable the pickle memo, so that the bytes do not depend on object identity.
        self.fast = True


class Pickler(_BasePickler):
    """Writes tensors as their bytes."""

    def persistent_id(self, obj: object) -> Any:
        if not isinstance(obj, Tensor):
            return None
        # The clone has dense strides even if a dimension has size 1.
        values = obj.detach().cpu().reshape(-1).clone(memory_format=torch.contiguous_format)
        data = values.view(torch.uint8).numpy().tobytes() if len(values) else b""
        return str(obj.dtype).removeprefix("torch."), tuple(obj.shape), data


class _NotBuiltInError(Exception):
    pass


class _BuiltInPickler(_BasePickler):
    """Writes the same bytes for numbers, strings and built-in containers, without a call to Python for each of them."""

    def reducer_override(self, obj: object) -> NoReturn:
        raise _NotBuiltInError


class Unpickler(pickle.Unpickler):
    """Loads only tensors and the allowed types."""

    def persistent_load(self, pid: Any) -> Tensor:
        dtype, shape, values = pid
        if not values:
            return torch.empty(shape, dtype=getattr(torch, dtype))
        return torch.frombuffer(bytearray(values), dtype=getattr(torch, dtype)).reshape(shape)

    def find_class(self, module: str, name: str) -> Any:
        if f"{module}.{name}" in _ALLOWED_TYPES:
            return super().find_class(module, name)
        raise pickle.UnpicklingError(
            f"{module}.{name} is not allowed in training state; use numbers, strings, tensors, lists and dicts"
        )


def state_dict_of(part: Any) -> Any:
    """Return an object's ``state_dict()``, without the schedulers that it wraps, and without its own methods.

    Older versions of ``OneCycleLR`` put a method there.
    """
    state = part.state_dict()
    if not isinstance(part, LRScheduler) or not isinstance(state, dict):
        return state
    return {
        key: value
        for key, value in state.items()
        if not (_is_scheduler(value) or getattr(value, "__self__", None) is part)
    }


def with_wrapped_schedulers(parts: Iterable[Any]) -> list[Any]:
    """Append the schedulers that :func:`state_dict_of` leaves out, as the one that follows a warm-up."""
    found = list(parts)
    for part in found:
        if isinstance(part, LRScheduler) and isinstance(state := part.state_dict(), dict):
            wrapped = filter(_is_scheduler, state.values())
            found += [each for each in wrapped if all(each is not other for other in found)]
    return found


def _is_scheduler(value: object) -> bool:
    return isinstance(value, LRScheduler | ReduceLROnPlateau)


def dumps(value: object) -> bytes:
    """Serialize a value."""
    return _dumps_built_in(value) or _dumps_with(Pickler, value)


def load(stream: io.BytesIO) -> Any:
    """Deserialize the next value of a stream. Tensors are placed on the CPU."""
    return Unpickler(stream).load()


def loads(data: bytes) -> Any:
    """Deserialize a value."""
    return load(io.BytesIO(data))


def dumps_loadable(value: object) -> bytes:
    """Serialize a value, and fail now if it could not be loaded later. Many objects load only by running code."""
    if data := _dumps_built_in(value):
        return data
    data = _dumps_with(Pickler, value)
    loads(data)
    return data


def require_serializable(name: str, value: object) -> None:
    """Raise an error unless ``value`` survives a round trip. The error names the innermost value that does not."""
    if (error := _round_trip_error(value)) is None:
        return
    parents = {id(value)}
    while found := next(((key, item) for key, item in _items(value) if _round_trip_error(item)), None):
        name = f"{name}[{found[0]!r}]"
        value = found[1]
        if id(value) in parents:
            raise UnserializableError(f"{name} refers to its own container, so it cannot be saved; store a copy")
        parents.add(id(value))
        error = _round_trip_error(value)
    raise UnserializableError(
        f"{name}, of type {type(value).__name__}, cannot be saved ({str(error).partition(';')[0]}); leave it out, or"
        " convert it to numbers, strings, tensors, lists and dicts"
    ) from error


def _dumps_with(pickler_type: type[_BasePickler], value: object) -> bytes:
    out = io.BytesIO()
    pickler_type(out).dump(value)
    return out.getvalue()


def _dumps_built_in(value: object) -> bytes | None:
    try:
        return _dumps_with(_BuiltInPickler, value)
    except _NotBuiltInError:
        return None


def _round_trip_error(value: object) -> Exception | None:
    try:
        dumps_loadable(value)
    except Exception as error:
        return error
    return None


def _items(value: object) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, Mapping):
        return value.items()
    return enumerate(value) if isinstance(value, list | tuple | deque) else ()
