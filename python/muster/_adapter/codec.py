"""Serializes and restores the values of attributes.

Besides plain values, they may refer to objects that existed when training began, such as one of two transforms, and
hold new instances of those objects' classes. As with the rest of the state, loading imports nothing and calls no
constructor of the program.
"""

import copy
import datetime
import io
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from muster._scan.digests import unsaved_tensors
from muster._scan.exclusions import Scope
from muster._scan.generators import GENERATORS, generator_state, set_generator_state
from muster._scan.graph import CONTAINERS, SCALARS, fields, set_field
from muster._scan.owners import Owner, members
from muster._serialize import Pickler, Unpickler
from muster._tensors import traversal

_PLAIN_TYPES = frozenset((*SCALARS, *CONTAINERS, OrderedDict, type))


class TooLargeError(Exception):
    """A value does not fit in the space that is reserved for attributes."""


class Codec:
    """Converts between values and bytes, given the objects that every process has at the start of training."""

    def __init__(self, model: nn.Module, owners: Mapping[str, Owner]) -> None:
        self._scope = Scope.of_parts([model])
        self._objects: dict[str, Any] = {name: owner.value for name, owner in owners.items()}
        self._classes: dict[str, Any] = {_class_name(value): type(value) for value in self._objects.values()}
        self._objects.update(
            [*traversal.named_parameters(model, prefix="model"), *traversal.named_buffers(model, prefix="model")]
        )
        for owner in owners.values():
            for key, value in owner.attributes().items():
                for name, part in members(f"{owner.name}.{key}", value):
                    self._register(name, part)
        self._names = {id(value): name for name, value in reversed(self._objects.items())}

    def encode(self, value: object, limit: int) -> bytes:
        """Serialize a value in at most ``limit`` bytes. Raises an error if it could not be loaded."""
        output = _LimitedOutput(limit)
        _Encoder(output, self._substitute).dump(value)
        data = output.getvalue()
        _Decoder(data, _placeholder).load()
        return data

    def decode(self, data: bytes) -> Any:
        """Deserialize a value. The models and generators that it refers to get their saved state."""
        # A crafted pickle could call one of the program's objects. With placeholders, it fails first.
        _Decoder(data, _placeholder).load()
        return _Decoder(data, self._resolve).load()

    def _register(self, name: str, value: object) -> None:
        if isinstance(value, Enum):
            self._objects.update({f"{_class_name(value)}.{member.name}": member for member in type(value)})
        elif not isinstance(value, (*CONTAINERS, Tensor, np.ndarray, np.generic, np.dtype)):
            self._objects.setdefault(name, value)

    def _substitute(self, value: object) -> tuple[str, Any, Any] | None:
        """Return a kind, a name and contents for a value that ``pickle`` must not serialize itself."""
        if (name := self._names.get(id(value))) is not None:
            if isinstance(value, GENERATORS):
                return "generator", name, generator_state(value)
            tensors = unsaved_tensors(value, self._scope) if isinstance(value, nn.Module) else []
            return "object", name, tensors
        if isinstance(value, Path):
            return "path", None, str(value)
        if isinstance(value, datetime.datetime):
            return "datetime", None, value.isoformat()
        if isinstance(value, datetime.timedelta):
            return "timedelta", None, (value.days, value.seconds, value.microseconds)
        if self._classes.get(_class_name(value)) is type(value) and not isinstance(value, (*CONTAINERS, Tensor)):
            return "instance", _class_name(value), fields(value)
        return None

    def _resolve(self, kind: str, name: str, contents: Any) -> Any:
        match kind:
            case "object":
                if contents:
                    for tensor, saved in zip(unsaved_tensors(self._objects[name], self._scope), contents, strict=True):
                        tensor.data.copy_(saved)
                return self._objects[name]
            case "generator":
                set_generator_state(self._objects[name], contents)
                return self._objects[name]
            case "tensor":
                device, is_parameter, requires_grad = contents[1:]
                tensor = contents[0] if device == "cuda" and not torch.cuda.is_available() else contents[0].to(device)
                return nn.Parameter(tensor, requires_grad) if is_parameter else tensor
            case "path":
                return Path(contents)
            case "datetime":
                return datetime.datetime.fromisoformat(contents)
            case "timedelta":
                return datetime.timedelta(*contents)
        instance = self._classes[name].__new__(self._classes[name])
        for key, value in contents.items():
            set_field(instance, key, value)
        return instance


def fill(target: Any, value: object) -> Any:
    """Copy ``value`` into ``target``, to which other objects may refer. Returns that, or ``value`` if it cannot."""
    if isinstance(target, dict | set) and isinstance(value, dict if isinstance(target, dict) else set):
        target.clear()
        target.update(value)
    elif isinstance(target, list | deque) and isinstance(value, list | deque):
        target.clear()
        target.extend(value)
    elif isinstance(target, Tensor) and isinstance(value, Tensor) and target.shape == value.shape:
        with torch.inference_mode(target.is_inference()):
            target.data.copy_(value)
    elif isinstance(target, np.ndarray) and isinstance(value, np.ndarray) and target.shape == value.shape:
        target[...] = value
    else:
        return value
    return target


def without_subclass(value: object, initial: object) -> Any:
    """Return a plain dict for one whose class or factory :func:`with_subclass` can take from the initial value."""
    return dict(value) if isinstance(value, dict) and type(value) is type(initial) is not dict else value


def with_subclass(value: object, initial: object) -> Any:
    """Undo :func:`without_subclass`."""
    is_subclass = isinstance(initial, dict) and type(initial) is not dict
    return fill(copy.copy(initial), value) if is_subclass and type(value) is dict else value


class _LimitedOutput(io.BytesIO):
    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def require(self, num_bytes: int) -> None:
        if self.tell() + num_bytes > self._limit:
            raise TooLargeError

    def write(self, data: Any) -> int:
        self.require(len(data))
        return super().write(data)


class _Encoder(Pickler):
    def __init__(self, output: _LimitedOutput, substitute: Callable[[object], object]) -> None:
        super().__init__(output)
        self._output = output
        self._substitute = substitute

    def persistent_id(self, obj: object) -> Any:
        if type(obj) in _PLAIN_TYPES:
            return None
        if found := self._substitute(obj):
            return found
        if isinstance(obj, np.ndarray):
            self._output.require(obj.nbytes)
        elif isinstance(obj, Tensor):
            self._output.require(obj.numel() * obj.element_size())
            is_parameter = isinstance(obj, nn.Parameter)
            options = obj.device.type, is_parameter, is_parameter and obj.requires_grad
            return "tensor", None, (super().persistent_id(obj), *options)
        return None


class _Decoder(Unpickler):
    def __init__(self, data: bytes, resolve: Callable[..., object]) -> None:
        super().__init__(io.BytesIO(data))
        self._resolve = resolve

    def persistent_load(self, pid: Any) -> Any:
        kind, name, contents = pid
        if kind == "tensor":
            contents = (super().persistent_load(contents[0]), *contents[1:])
        return self._resolve(kind, name, contents)


def _placeholder(*_: object) -> object:
    return object()


def _class_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"
