"""The public training loop API: ``Run`` and ``Step``."""

import math
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from muster._data import Samples, digest
from muster._evaluation import Evaluation, Measure
from muster._export import write
from muster._numerics import numerics
from muster._prefetch import Prefetcher
from muster._random import seed
from muster._rank import (
    COMPUTE,
    EVALUATE,
    EVALUATED,
    FINISH,
    LOAD_STATE,
    UPDATE,
    Answer,
    Host,
    ShardResult,
    create_host,
)
from muster._state import State, is_on_device


class Run:
    """Training state that survives a process crash.

    Args:
        *parts: The models, their optimizers, and any other objects with a ``state_dict``, such as schedulers.
        seed: The seed for the sample order and for randomness within a step, such as dropout.
        shards: The number of micro-batches that each batch is split into, unless ``muster run --shards`` sets it.
            Results are bitwise identical only for the same number of shards.
    """

    def __init__(self, *parts: Any, seed: int = 0, shards: int = 8) -> None:
        self._state = State(parts)
        self._run_seed = seed
        self._shards = shards
        self._host: Host | None = None
        self._answer = Answer(COMPUTE)
        self._sums: dict[str, float] | None = None
        self._num_samples = 0
        self._evaluation: Evaluation | None = None
        self.step = 0
        """The number of completed steps."""

    @property
    def means(self) -> dict[str, float]:
        """Batch means of the metrics passed to :meth:`log` in the last inner loop. Identical on every rank."""
        return self._state.means

    @property
    def evaluation(self) -> dict[str, float]:
        """Metrics of the last evaluation, averaged over the validation set. Identical on every rank."""
        return self._state.evaluation

    @property
    def is_first(self) -> bool:
        """Whether this process is the first rank. Use it to print and write files from one rank only."""
        return self._answer.is_first

    def log(self, **values: float | torch.Tensor) -> None:
        """Record metrics, such as ``loss``, for the current micro-batch. :attr:`means` has their batch means."""
        if self._sums is None:
            raise RuntimeError("run.log records metrics for the current micro-batch: call it in the inner loop")
        for name, value in values.items():
            number = float(value.detach() if isinstance(value, torch.Tensor) else value)
            self._sums[name] = self._sums.get(name, 0.0) + number * self._num_samples

    def evaluate(self, dataset: Any, measure: Measure, every: int, batch_size: int = 256) -> None:
        """Schedule evaluation on a validation set. Call this once, before :meth:`steps`.

        Each batch is evaluated by one of the ranks. :attr:`evaluation` has the means over the whole dataset.

        Args:
            dataset: The validation set.
            measure: A function that takes a batch and returns means over its samples, such as ``{"accuracy": 0.9}``.
                It runs with the models in ``eval()`` mode and gradients disabled.
            every: The number of steps between evaluations. An evaluation also runs after the last step.
            batch_size: The number of samples per call to ``measure``.
        """
        if self._evaluation is not None or self._host is not None:
            raise RuntimeError("call run.evaluate only once, before run.steps; compute all metrics in one function")
        self._evaluation = Evaluation(dataset, measure, every, batch_size)

    def export(self, path: str | os.PathLike[str]) -> None:
        """Save the model weights to a ``.safetensors`` file. Does nothing except on the first rank.

        Tensor names are the ``state_dict`` keys. With several models, they are prefixed with the model index (``0.``).
        """
        if self.is_first:
            write(path, self._state.weights())

    def steps(self, dataset: Any, batch_size: int, epochs: float, workers: int = 0) -> Iterator["Step"]:
        """Iterate over the remaining training steps.

        Args:
            dataset: A map-style dataset, with ``__len__`` and ``__getitem__``.
            batch_size: The global batch size: the number of samples per step across all ranks.
            epochs: The total number of epochs, which may be fractional.
            workers: The number of processes that prefetch samples from a slow dataset. Does not affect the results.
        """
        if self._host is not None:
            raise RuntimeError(
                "run.steps was already called; it yields every step of the run, so use one loop for all epochs"
            )
        samples = Samples(dataset, batch_size, self._run_seed)
        total = math.ceil(epochs * samples.length / batch_size)
        state, evaluation = self._state, self._evaluation
        # These keys are stored in checkpoints, and `State.load` quotes them in an error message.
        state.order = {"a dataset of length": samples.length, "batch_size": batch_size, "seed": self._run_seed}
        hello = {
            "tensors": state.tensors,
            "num_of_model": state.num_model_tensors,
            "total_steps": total,
            "batch_size": batch_size,
            "num_with_gradient": len(state.parameters),
            "num_samples": samples.length,
            "numerics": numerics(state.parameters[0][1].device if state.parameters else torch.device("cpu")),
            "evaluation": evaluation and evaluation.hello(),
        }
        length = state.num_elements + state.length
        self._host = create_host(hello, self._shards, state.num_elements, length)
        if batch_size % self._host.num_shards:
            nearest = max(1, round(batch_size / self._host.num_shards)) * self._host.num_shards
            sys.exit(
                f"batch_size={batch_size} is not divisible into {self._host.num_shards} shards;"
                f" the nearest valid batch size is {nearest}"
            )
        memory = self._host.memory
        state.attach(memory[state.num_elements :], self._host.step is not None)
        self.step = self._host.step or 0
        num_shards = self._host.num_shards
        readers = Prefetcher(samples, workers, num_shards, total, self._host.sockets) if workers > 0 else None
        step = Step(
            self, self._host, samples, readers.read if readers else partial(samples.read, num_shards=num_shards)
        )
        try:
            while True:
                answer = self._ask(None)
                if answer.action == FINISH:
                    state.detach()
                    self._seed(num_shards)
                    return
                step._begin(answer)
                # Random numbers drawn before the inner loop must also be the same on every rank.
                self._seed(-1)
                yield step
                if step._is_open:
                    raise RuntimeError("the inner loop must run to completion, but this step still has samples left")
                state.save()
                self.step += 1
        finally:
            if readers:
                readers.close()

    def _seed(self, shard: int) -> None:
        """Seed from the run's seed, the step and the shard. After the last shard, all ranks use the same seed."""
        seed(((self._run_seed * 1_000_003 + self.step) * 1_000_003 + shard) % (1 << 62))

    def _ask(self, done: ShardResult | None) -> Answer:
        """Return the next action for the training loop, handling state loads and evaluations along the way."""
        assert self._host is not None
        while True:
            answer = self._answer = self._host.ask(self.step, done)
            done = None
            if answer.action == LOAD_STATE:
                self.step = answer.step
                self._state.load()
            elif answer.action == EVALUATE:
                assert self._evaluation is not None
                self._seed(self._host.num_shards + 1 + answer.shard)
                done = self._evaluation.chunk(answer.shard, self._state.modules)
            elif answer.action == EVALUATED:
                self._state.evaluation = answer.means
                self._state.save()
            else:
                return answer


class Step:
    """One training step. Iterating over it yields a micro-batch for each shard that this process computes.

    After the iteration, gradients are the mean over all shards, including those computed by other ranks.
    """

    def __init__(self, run: Run, host: Host, samples: Samples, read: Callable[[int, int], Any]) -> None:
        self._run, self._host, self._samples, self._read = run, host, samples, read
        state = run._state
        sizes = [math.prod(shape) for _, shape in state.tensors[: state.num_model_tensors]]
        tensors = [tensor for _, tensor in [*state.parameters, *state.buffers]]
        chunks = host.memory[: state.num_elements].split_with_sizes(sizes)
        # Views that pass each shard's gradient to the host, and then receive the mean over all
        # shards.
        self._gradient = [chunk.view(tensor.shape) for chunk, tensor in zip(chunks, tensors, strict=True)]
        self._parameters = [parameter for _, parameter in state.parameters]
        self._buffers = [buffer for _, buffer in state.buffers]
        self._is_open = False

    def _begin(self, answer: Answer) -> None:
        self._answer = answer
        self._is_open = True

    def __iter__(self) -> Iterator[Any]:
        run, num = self._run, len(self._parameters)
        while self._answer.action == COMPUTE:
            # Take a new snapshot for each shard, because the state may have been replaced since the
            # last one.
            before, versions = [buffer.clone() for buffer in self._buffers], run._state.versions()
            shard = self._answer.shard
            indices = self._samples.indices(run.step, shard, self._host.num_shards)
            for parameter in self._parameters:
                parameter.grad = None
            batch = self._read(run.step, shard)
            run._seed(shard)
            run._sums, run._num_samples = {}, len(indices)
            yield batch
            if run._state.versions() != versions:
                raise RuntimeError(
                    "the inner loop changed a parameter or scheduler, which would make the ranks diverge; only compute"
                    " gradients there, and call optimizer.step() and scheduler.step() after it, in the outer loop"
                )
            for parameter, gradient in zip(self._parameters, self._gradient, strict=False):
                grad = parameter.grad
                if grad is None:
                    gradient.zero_()
                else:
                    gradient.copy_(grad.to_dense() if grad.is_sparse else grad)
            # A forward pass updates buffers such as running means. Restore them, so that every
            # shard starts from the same values.
            for buffer, value, old in zip(self._buffers, self._gradient[num:], before, strict=True):
                value.copy_(buffer)
                buffer.copy_(old)
            done = ShardResult(shard, len(indices), digest(indices), run._sums)
            run._sums = None
            self._answer = run._ask(done)
        assert self._answer.action == UPDATE, self._answer
        run._state.means = self._answer.means
        run._seed(self._host.num_shards)
        for parameter, gradient in zip(self._parameters, self._gradient, strict=False):
            device = parameter.device
            parameter.grad = gradient.to(device, copy=True) if is_on_device(device) else gradient
        for buffer, value in zip(self._buffers, self._gradient[num:], strict=True):
            if not self._is_unchanged(value, buffer):
                buffer.copy_(value)
        self._is_open = False

    def _is_unchanged(self, mean: torch.Tensor, old: torch.Tensor) -> bool:
        """Return whether all shards left a buffer unchanged, allowing for rounding in the mean of equal values."""
        num = self._host.num_shards
        if old.dtype == torch.float32 and num.bit_count() == 1:
            return False
        return torch.equal(mean, _tree_sum_of_copies(old.float().cpu(), num) / num)


def _tree_sum_of_copies(value: torch.Tensor, count: int) -> torch.Tensor:
    """Sum ``count`` copies of ``value`` in reduction tree order, split at the largest power of two below ``count``."""
    if count == 1:
        return value
    left = 1 << (count - 1).bit_length() - 1
    return _tree_sum_of_copies(value, left) + _tree_sum_of_copies(value, count - left)
