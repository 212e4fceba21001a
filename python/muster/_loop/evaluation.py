"""Evaluation on a validation set, distributed across all ranks.

The validation set is divided into chunks, usually one per batch. Each chunk is evaluated by one rank, and every rank
then combines the results of all chunks.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any, Protocol

import torch
from torch import nn

from muster._data.bypass import Bypass
from muster._data.loader import Batches, reject_distributed_sampler
from muster._data.loader_parts import first_base, is_loader, length_of
from muster._data.own_iteration import OwnIteration
from muster._data.samples import IndexedDataset, count_samples
from muster._host.rank import ShardResult
from muster._internals import pytorch
from muster._results import Results, concatenate, means, to_transferable
from muster._serialize import dumps, loads
from muster._state.large_buffers import copy_buffer, restore_buffer
from muster._tensors import traversal
from muster._tensors.dtensor import whole
from muster._types import Batch

Measure = Callable[[Any], Mapping[str, Any]]
ComputeMetrics = Callable[[dict[str, Any]], Mapping[str, float | torch.Tensor]]
# The weight of some samples, and the outputs of `measure` for them. It is serialized, so it is a plain tuple.
_Measured = tuple[int, dict[str, Any]]

# Special evaluation intervals. With `ON_REQUEST`, evaluation runs only when the program requests it. With `AT_END`, it
# also runs after the last step.
ON_REQUEST = 0
AT_END = 1 << 62

# The maximum size of the serialized outputs for the whole validation set.
MAX_GATHERED_BYTES = 256 << 20


class Evaluator(Protocol):
    """An evaluation that is divided into a fixed number of chunks."""

    num_chunks: int
    num_samples: int

    def compute(self, chunk: int, /) -> Any:
        """Evaluate a chunk, on one of the ranks. Must not change the training state."""

    def combine(self, values: list[Any], /) -> Mapping[str, float]:
        """Return the metrics, given the values of all chunks. Runs on every rank, and must not change the state."""

    def finish(self, metrics: dict[str, float], /) -> None:
        """Act on the metrics, on every rank. May change the state. The process may have restarted since `combine`."""


class DatasetEvaluator:
    """The evaluator of ``Run.evaluate``."""

    def __init__(self, data: Any, measure: Measure, batch_size: int, compute_metrics: ComputeMetrics | None) -> None:
        self._measure = measure
        self.compute_metrics = compute_metrics
        self._samples: IndexedDataset | Batches | OwnIteration
        if not is_loader(data):
            self._samples = IndexedDataset(data, 0)
            self._starts = [*range(0, self._samples.length, batch_size), self._samples.length]
        elif bypass := Bypass.of(data):
            self._samples = Batches(bypass.base, 0, reads_all=True)
            self._starts = list(self._samples.epoch(0).starts)
        else:
            reject_distributed_sampler(data)
            # Its batches can be read only in sequence, so they are a single chunk.
            self._samples = OwnIteration(data, 0)
            self._starts = [0, length_of(first_base(data).dataset) or 1]
        self.num_chunks = len(self._starts) - 1
        self.num_samples = self._starts[-1]

    def compute(self, chunk: int) -> _Measured:
        if isinstance(self._samples, OwnIteration):
            return self._compute_in_sequence(self._samples)
        positions = [(0, sample) for sample in range(self._starts[chunk], self._starts[chunk + 1])]
        batch = self._samples.read_at(positions)
        is_batched = not isinstance(self._samples, Batches) or self._samples.loader.batch_sampler is not None
        return self._compute_batch(batch, len(positions) if is_batched else (count_samples(batch) or 1))

    def _compute_in_sequence(self, iteration: OwnIteration) -> _Measured:
        with closing(iteration):
            values = [self._compute_batch(batch, count_samples(batch) or 1) for batch in iteration.read()]
        if not values:
            raise RuntimeError(f"{iteration.name} yields no batch; it must start over each time that it is iterated")
        outputs = self.combine(values) if self.compute_metrics is None else concatenate(each for _, each in values)
        return sum(weight for weight, _ in values), outputs

    def _compute_batch(self, batch: Batch, weight: int) -> _Measured:
        outputs = self._measure(batch)
        if self.compute_metrics is not None:
            return weight, {name: to_transferable(name, value, allow_list=True) for name, value in outputs.items()}
        for name, value in outputs.items():
            if isinstance(value, torch.Tensor) and value.numel() != 1:
                raise ValueError(
                    f"measure returned {name} with shape {list(value.shape)}; return its mean, or pass compute_metrics"
                    " to run.evaluate"
                )
        return weight, {name: float(whole(value)) for name, value in outputs.items()}

    def combine(self, values: list[_Measured]) -> dict[str, float]:
        if self.compute_metrics is None:
            return means([Results(weight, metrics) for weight, metrics in values])
        metrics = self.compute_metrics(concatenate(outputs for _, outputs in values))
        return {name: float(value) for name, value in metrics.items()}

    def finish(self, metrics: dict[str, float]) -> None:
        """Do nothing: the training loop reads ``Run.evaluation``."""


class Evaluation:
    """An evaluator, and its evaluation interval in steps."""

    def __init__(self, evaluator: Evaluator, every: int) -> None:
        self.evaluator = evaluator
        self.every = every

    def hello(self) -> dict[str, int]:
        """Return the evaluation settings for the handshake with the rank."""
        return {"every": self.every, "num_chunks": self.evaluator.num_chunks, "num_samples": self.evaluator.num_samples}

    def chunk(self, number: int, modules: Iterable[nn.Module]) -> ShardResult:
        """Evaluate one chunk and return its results. The modes and buffers of the models are left unchanged."""
        with evaluation_mode(modules):
            payload = dumps(self.evaluator.compute(number))
        # The last chunk may be short, so the size limit is divided among the other chunks.
        limit = MAX_GATHERED_BYTES // max(1, self.evaluator.num_chunks - 1)
        if len(payload) > limit:
            raise ValueError(
                f"the outputs of validation batch {number} take {len(payload)} bytes, but at most {limit} can be"
                " exchanged; reduce them first, for example from logits to predicted classes"
            )
        return ShardResult(number, payload=payload)

    def combine(self, payloads: list[bytes]) -> dict[str, float]:
        """Return the metrics of the whole validation set, given the results of all chunks."""
        metrics = self.evaluator.combine([loads(payload) for payload in payloads])
        return {name: float(value) for name, value in metrics.items()}


@contextmanager
def evaluation_mode(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Run models without gradients and in ``eval`` mode, and then restore their modes and buffers."""
    parts = [part for module in modules for part in traversal.modules(module)]
    were_training = [part.training for part in parts]
    buffers = [
        (part, key, buffer, copy_buffer(buffer))
        for part in parts
        for key, buffer in pytorch.own_buffers(part).items()
        if buffer is not None and buffer.layout == torch.strided
    ]
    try:
        for part in parts:
            part.training = False
        with torch.no_grad():
            yield
    finally:
        for part, was_training in zip(parts, were_training, strict=True):
            part.training = was_training
        for part, key, buffer, value in buffers:
            restore_buffer(buffer, value)
            if key not in pytorch.non_persistent_buffers(part):
                pytorch.own_buffers(part)[key] = buffer
