"""Samples of values, whose cost does not depend on their size. Between full scans, they find most changes at once."""

from collections.abc import Container
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from muster._internals import pytorch
from muster._scan.digests import unsaved_tensors
from muster._scan.exclusions import Scope
from muster._scan.generators import generator_state
from muster._scan.graph import SCALARS, Kind, fields, kind_of
from muster._serialize import dumps
from muster._tensors.dtensor import local
from muster._tensors.subclasses import largest_part

# A sample has this many items of a container, and this many elements of an array.
_NUM_ITEMS = 128
_NUM_ELEMENTS = 1024


class Sampler:
    """Takes samples. It does not look into the attributes of ``owners``, which are watched on their own.

    Without ``reads_tensors``, only a tensor's version counter is sampled, so that no step waits for a device.
    """

    def __init__(self, scope: Scope, owners: Container[int], reads_tensors: bool) -> None:
        self._scope = scope
        self._owners = owners
        self._reads_tensors = reads_tensors

    def sample(self, value: object, max_nested: int) -> list[object]:
        """Return scalars that change with most changes inside a value, or none if there is nothing to look into."""
        found: list[object] = []
        pending: list[Any] = [value]
        for part in islice(pending, max_nested):
            if self._scope.excludes(part):
                continue
            kind = kind_of(part)
            if kind is Kind.ARRAY:
                found += self._sample_array(part)
            elif kind is Kind.GENERATOR:
                found.append(dumps(generator_state(part)))
            elif (contents := self._contents(part, kind)) is not None:
                chosen = _choose(contents)
                found.append(len(contents))
                found += [item if type(item) in SCALARS else id(item) for item in chosen]
                if len(pending) < max_nested:
                    pending += _ends([item for item in chosen if type(item) not in SCALARS], count=max_nested // 4)
        return found

    def _contents(self, value: Any, kind: Kind) -> Any:
        if kind is Kind.CONTAINER:
            return value
        if kind is not Kind.OBJECT:
            return None
        if isinstance(value, nn.Module):
            return unsaved_tensors(value, self._scope) or None
        return None if id(value) in self._owners else fields(value) or None

    def _sample_array(self, array: Any) -> list[object]:
        if type(array) is np.ndarray:
            return [array.flat[:: 1 + array.size // _NUM_ELEMENTS].tobytes()]
        if not isinstance(array, Tensor) or nn.parameter.is_lazy(array):
            return []
        version = None if array.is_inference() else pytorch.tensor_version(array)
        is_plain = array.layout is torch.strided and not (array.is_meta or array.is_quantized or array.is_nested)
        if self._reads_tensors and is_plain:
            # A change through `.data` leaves the version as it is.
            return [version, repr(last_elements(array).tolist())]
        return [version]


def last_elements(tensor: Tensor) -> Tensor:
    """Return a one-dimensional view of a tensor's last few elements."""
    values = largest_part(local(tensor)).detach()
    if not values.dim() or not values.numel():
        return values.reshape(-1)
    last_row = values[(-1,) * (values.dim() - 1)]
    return last_row[-4:]


def _choose(container: Any) -> list[object]:
    if type(container) in (list, tuple):
        return list(container[:: -1 - len(container) // _NUM_ITEMS])
    values = dict.values(container) if isinstance(container, dict) else container
    return list(islice(values, _NUM_ITEMS))


def _ends(values: list[object], count: int) -> list[object]:
    return values if len(values) <= 2 * count else values[:count] + values[-count:]
