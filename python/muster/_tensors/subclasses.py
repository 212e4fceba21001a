"""Tensor subclasses that wrap plain tensors, such as the codes and scales of a quantized tensor.

They are taken apart with ``__tensor_flatten__``, as ``torch.compile`` does. An inner tensor is named ``OUTER.INNER``.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from torch import Tensor


class Wrapper(NamedTuple):
    """A description of a tensor subclass, without the values of its inner tensors."""

    kind: Any
    inner: dict[str, Any]
    context: Any
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    def build(self, name: str, tensors: dict[str, Any]) -> Any:
        """Return an instance around the inner tensors of ``name``, which are removed from ``tensors``."""
        inner = {
            key: wrapper.build(f"{name}.{key}", tensors) if wrapper else tensors.pop(f"{name}.{key}")
            for key, wrapper in self.inner.items()
        }
        return self.kind.__tensor_unflatten__(inner, self.context, self.shape, self.strides)


def is_wrapper(value: object) -> bool:
    """Return whether a value is a tensor that wraps others."""
    return type(value) is not Tensor and hasattr(type(value), "__tensor_flatten__")


def wrapper_of(value: Any) -> Wrapper | None:
    """Return the description of a tensor that wraps others, or None for any other value."""
    if not is_wrapper(value):
        return None
    keys, context = value.__tensor_flatten__()
    inner = {key: wrapper_of(getattr(value, key)) for key in keys}
    return Wrapper(type(value), inner, context, value.shape, value.stride())


def flatten(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the items of a mapping, with inner tensors in place of each wrapper."""
    for name, value in values.items():
        if is_wrapper(value):
            yield from flatten({f"{name}.{key}": getattr(value, key) for key in value.__tensor_flatten__()[0]})
        else:
            yield name, value


def largest_part(tensor: Tensor) -> Tensor:
    """Return the largest inner tensor of a wrapper. A plain tensor is returned unchanged."""
    if not is_wrapper(tensor):
        return tensor
    return max((part for _, part in flatten({"": tensor}) if isinstance(part, Tensor)), key=Tensor.numel)
