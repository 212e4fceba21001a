"""The results of a shard or validation chunk other than its gradient, such as metrics, and how they are combined.

Every rank combines the results of all shards in the same order, so the combined values are identical on all ranks.
"""

import io
import math
import numbers
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from muster._serialize import dumps, load, loads
from muster._tensors.dtensor import whole
from muster._tensors.memory import as_bytes, num_bytes

# The limit on the entries of all shards of a step.
MAX_ENTRIES_BYTES = 448 << 20

# Some values of a large tensor, followed by their indices unless they are all of its values. Both are on the host.
Entries = list[Tensor]
Named = Sequence[tuple[str, Tensor]]

_ENTRIES_FIELDS = ("sparse_gradients", "buffer_entries")


@dataclass
class Results:
    """The results of one micro-batch or chunk. A shard's last micro-batch also has the per-shard fields."""

    # The weight of this micro-batch in means. The default is its number of samples.
    weight: float
    metrics: dict[str, float] = field(default_factory=dict)
    sums: dict[str, Any] = field(default_factory=dict)
    gathered: dict[str, Any] = field(default_factory=dict)
    # The indices of the parameters that received no gradient for the area, and of those that ended up frozen.
    without_gradient: list[int] = field(default_factory=list)
    frozen: list[int] = field(default_factory=list)
    # The buffers whose change is in the area, and the changes of the others. See `_reduction.buffer_changes`.
    changed_buffers: list[int] = field(default_factory=list)
    buffer_entries: dict[int, Entries] = field(default_factory=dict)
    # In a replica group, by a member's position: a bit for each buffer that it has changed, and the checksum of the
    # state that is its own. See `_groups.buffers` and `_groups.own_state`.
    buffer_masks: dict[int, int] = field(default_factory=dict)
    own_checksums: dict[int, int] = field(default_factory=dict)
    # Outside a replica group, the increases of the run's counters, as a list of one vector. See `_reduction.counters`.
    increases: list[Tensor] = field(default_factory=list)
    # The gradients that are not in the area, by parameter, and their norm. See `_reduction.sparse`.
    sparse_gradients: dict[int, Entries] = field(default_factory=dict)
    sparse_norm: float = 0.0
    # A description of the first non-finite value in the gradient.
    not_finite: str = ""
    # The norm of the shard's weighted gradient. In a replica group, that of each member's part, by its position.
    norms: dict[int, float] = field(default_factory=dict)
    # The factor of the run's GradScaler, or 0 without one.
    loss_scale: float = 0.0
    # The number that each term of the loss was divided by.
    denominators: list[float] = field(default_factory=list)
    # The factors by which the inner loop has multiplied gradients, by parameter. See `_checks.gradient_changes`.
    gradient_factors: dict[str, float] = field(default_factory=dict)
    # Findings by topic, which rank 0 prints, or which stop all ranks.
    warnings: dict[str, str] = field(default_factory=dict)
    # The attributes that this process has found to be unsaved. See `_scan.findings`.
    unsaved: list[tuple[str, str, str, str]] = field(default_factory=list)
    # The variables that the first rank has changed. See `_loop.variables`.
    variables: dict[str, bytes] = field(default_factory=dict)
    # In some steps, checksums of the samples or of the gradient. See `_checks.duplicates`.
    marks: dict[str, Any] = field(default_factory=dict)
    stop: bool = False
    # A checksum of the Python objects in the state of the process that computed the shard.
    checksum: int = 0
    # The number of samples, which is 0 for an empty shard.
    num_samples: int = 0
    # A value from the data source for all ranks, such as its position after this shard.
    report: Any = None
    # The process's serialized `Experiment`, until one has been saved.
    experiment: bytes = b""

    def encode(self, limit: int) -> bytes:
        """Serialize the results. The values of ``step.add`` and ``step.gather`` may take at most ``limit`` bytes."""
        fields = {name: value for name, value in vars(self).items() if value or name == "weight"}
        # The entries follow the pickle, which would copy them several times.
        tensors = []
        for name in filter(fields.get, _ENTRIES_FIELDS):
            tensors += [tensor for entries in fields[name].values() for tensor in entries]
            fields[name] = {index: list(map(_describe, entries)) for index, entries in fields[name].items()}
        data = dumps(fields)
        if len(data) > limit and (size := len(dumps([self.sums, self.gathered]))) > limit:
            raise ValueError(
                f"the values {[*self.sums, *self.gathered]} take {size} bytes in one micro-batch, but at most"
                f" {limit} can be exchanged; reduce them first, for example from logits to predicted classes"
            )
        return b"".join([data, *map(_bytes_of, tensors)])

    @staticmethod
    def decode(data: bytes) -> list["Results"]:
        """Deserialize the concatenated outputs of one or more calls of :meth:`encode`."""
        stream = io.BytesIO(data)
        decoded = []
        while stream.tell() < len(data):
            fields = load(stream)
            for name in filter(fields.get, _ENTRIES_FIELDS):
                for entries in fields[name].values():
                    entries[:] = [_read_tensor(stream, *description) for description in entries]
            decoded.append(Results(**fields))
        return decoded


def require_exchangeable(results: Results, parameters: Named, buffers: Named, num_shards: int) -> None:
    """Raise an error if a shard's entries exceed their share of the limit."""
    gradient_advice = "use a smaller batch, or create its layer with sparse=False"
    buffer_advice = "change fewer of its elements in the inner loop, or use fewer shards"
    sizes = [
        (sum(map(num_bytes, entries)), f"{subject} {named[index][0]}", advice)
        for by_index, named, subject, advice in (
            (results.sparse_gradients, parameters, "the gradient of", gradient_advice),
            (results.buffer_entries, buffers, "the change to the buffer", buffer_advice),
        )
        for index, entries in by_index.items()
    ]
    total = sum(size for size, _, _ in sizes)
    if total > MAX_ENTRIES_BYTES // num_shards:
        _, largest, advice = max(sizes)
        raise ValueError(
            f"a shard's sparse gradients and changes to buffers take {total >> 10} KiB, but {num_shards} shards can"
            f" exchange at most {MAX_ENTRIES_BYTES // num_shards >> 10} KiB each; the largest is {largest}: {advice}"
        )


def _describe(tensor: Tensor) -> tuple[str, list[int]]:
    return str(tensor.dtype).removeprefix("torch."), list(tensor.shape)


def _read_tensor(stream: io.BytesIO, dtype: str, shape: list[int]) -> Tensor:
    tensor = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
    stream.readinto(_bytes_of(tensor))
    return tensor


def _bytes_of(tensor: Tensor) -> memoryview:
    return as_bytes(tensor).numpy().data


def to_transferable(name: str, value: object, allow_list: bool) -> Any:
    """Return a copy of a user's value in the form that ranks exchange: a number, a CPU tensor or a list."""
    if "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].ndarray):
        value = torch.as_tensor(value.copy())
    if isinstance(value, Tensor):
        # Booleans are added as integers, and gathered as they are.
        dtype = torch.int64 if value.dtype == torch.bool and not allow_list else None
        return whole(value).detach().to("cpu", dtype, copy=True)
    if isinstance(value, numbers.Real):
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    if allow_list and isinstance(value, list | tuple):
        return loads(dumps(list(value)))
    expected = "a number, a tensor or a list" if allow_list else "a number or a tensor"
    raise TypeError(f"{name} is {type(value).__name__}; expected {expected}")


def means(results: Sequence[Results]) -> dict[str, float]:
    """Return the weighted mean of each metric over the shards that reported it."""
    sums: dict[str, float] = {}
    weights: dict[str, float] = {}
    for result in results:
        for name, value in result.metrics.items():
            # The mean over zero elements is NaN, and must not affect the result.
            sums[name] = sums.get(name, 0.0) + (value * result.weight if result.weight else 0.0)
            weights[name] = weights.get(name, 0.0) + result.weight
    return {name: value / weights[name] if weights[name] else math.nan for name, value in sorted(sums.items())}


def add(name: str, left: Any, right: Any) -> Any:
    """Add two values of ``step.add``, without broadcasting."""
    shapes = [list(value.shape) if isinstance(value, Tensor) else [] for value in (left, right)]
    if shapes[0] != shapes[1]:
        raise ValueError(f"cannot add values of {name} with the shapes {shapes[0]} and {shapes[1]}; use a fixed shape")
    return left + right


def add_up(parts: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the total of each name."""
    totals: dict[str, Any] = {}
    for part in parts:
        for name, value in part.items():
            totals[name] = add(name, totals[name], value) if name in totals else value
    return totals


def concatenate(parts: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Concatenate the values of each name. A number counts as a tensor with one element."""
    columns: dict[str, list[Any]] = {}
    for part in parts:
        for name, value in part.items():
            columns.setdefault(name, []).append(value)
    return {name: _concatenate(name, values) for name, values in columns.items()}


def _concatenate(name: str, values: list[Any]) -> Any:
    if all(isinstance(value, list) for value in values):
        return [item for value in values for item in value]
    tensors = [torch.as_tensor(value, dtype=torch.float64 if isinstance(value, float) else None) for value in values]
    try:
        return torch.cat(torch.atleast_1d(tensors))
    except RuntimeError as error:
        raise ValueError(f"cannot concatenate the values of {name} ({error}); pad them, or pass a list") from error
