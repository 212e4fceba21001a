"""``Accelerator.map_batches``: an evaluation whose batches are divided among the ranks.

The outputs of other ranks only save work. A rank computes any that it does not receive, so a failure loses nothing.
"""

import hashlib
import os
import traceback
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch import nn
from torch.utils.data import DataLoader, Dataset

from muster._data.bypass import Bypass
from muster._data.loader import Batches, initialize_worker
from muster._data.loader_parts import index_sampler, is_loader
from muster._data.own_iteration import OwnIteration
from muster._data.samples import unwrap_all
from muster._internals import pytorch
from muster._loop.evaluation import MAX_GATHERED_BYTES, evaluation_mode
from muster._random import restoring_generators, seed_for
from muster._scan.digests import tensor_digests
from muster._serialize import dumps, loads, require_serializable
from muster._tensors import traversal
from muster._types import Batch
from muster.accelerate._data import PreparedLoader

# The type of `ScriptRun.all_gather`.
AllGather = Callable[[bytes], list[bytes]]

_TOKEN_BYTES = 16


class BatchMap:
    """One call of ``map_batches``. ``models`` are the modules whose state must stay the same on all ranks."""

    def __init__(self, function: Callable[[Batch], Any], loader: Any, models: Sequence[nn.Module], seed: int) -> None:
        if not (callable(function) and is_loader(loader)):
            raise TypeError(
                f"accelerator.map_batches takes a function and a DataLoader, got {type(function).__name__} and"
                f" {type(loader).__name__}"
            )
        self._function = function
        self._models = models
        self._parameters = [parameter for model in models for parameter in traversal.parameters(model)]
        self._device: torch.device | None = None
        if isinstance(loader, PreparedLoader):
            self._device = loader.whole.device
            loader = loader.whole.base_dataloader
        self._loader = loader
        self._seed = seed
        # The serialized outputs by the numbers of their batches, and their total size.
        self._outputs: dict[int, bytes] = {}
        self._num_bytes = 0

    def run(self, all_gather: AllGather) -> list[Any]:
        """Return the outputs of all batches, in order."""
        with restoring_generators(self._parameters):
            if bypass := Bypass.of(self._loader):
                self._batches = _list_batches(bypass.base, self._seed)
                numbers = range(len(self._batches))
                self._compute([0])
                self._divide(numbers[1:], all_gather)
                self._compute([number for number in numbers if number not in self._outputs])
            else:
                # These batches can be read only in sequence, so every rank computes them all.
                with closing(OwnIteration(self._loader, self._seed)) as iteration:
                    for number, batch in enumerate(iteration.read()):
                        self._evaluate(number, batch)
        return [loads(self._outputs[number]) for number in sorted(self._outputs)]

    def _divide(self, numbers: range, all_gather: AllGather) -> None:
        """Compute this rank's part of the batches, and exchange outputs with the ranks that make the same call."""
        identity = self._identity()

        def exchange(topic: bytes, own: bytes) -> list[bytes]:
            prefix = identity + topic
            return [message.removeprefix(prefix) for message in all_gather(prefix + own) if message.startswith(prefix)]

        token = os.urandom(_TOKEN_BYTES)
        tokens = exchange(b"ranks", token)
        if len(tokens) == 1:
            return
        self._compute(numbers[tokens.index(token) :: len(tokens)])
        for message in exchange(b"outputs", dumps(self._outputs)):
            for number, output in loads(message).items():
                self._store(number, output)

    def _identity(self) -> bytes:
        """Return a digest of the calling lines, the weights, the sample order and the first output.

        It keeps ranks apart that evaluate something else, as when only the main process uses a moving average.
        """
        lines = [(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(None)]
        weights = tensor_digests(self._parameters)
        description = dumps([lines, weights, self._batches.epoch(0).digest, self._outputs[0]])
        return hashlib.sha256(description).digest()

    def _compute(self, numbers: Sequence[int]) -> None:
        loader = self._batches.loader
        num_workers = min(loader.num_workers, len(numbers))
        batches = DataLoader(
            _WholeBatches(self._batches),
            batch_size=None,
            sampler=numbers,
            collate_fn=lambda batch: batch,
            num_workers=num_workers,
            worker_init_fn=partial(initialize_worker, loader, num_workers=num_workers),
            multiprocessing_context="fork" if num_workers else None,
        )
        for number, batch in zip(numbers, batches, strict=True):
            self._evaluate(number, batch)

    def _evaluate(self, number: int, batch: Batch) -> None:
        versions = self._versions()
        seed_for(self._seed, number)
        with evaluation_mode(self._models):
            output = self._function(send_to_device(batch, self._device) if self._device else batch)
            require_serializable("the output for accelerator.map_batches", output)
            self._store(number, dumps(output))
        if self._versions() != versions:
            raise RuntimeError(
                "the function of accelerator.map_batches changed a parameter, which would make the ranks diverge;"
                " change parameters before or after that call"
            )

    def _store(self, number: int, output: bytes) -> None:
        if number not in self._outputs:
            self._outputs[number] = output
            self._num_bytes += len(output)
        if self._num_bytes > MAX_GATHERED_BYTES:
            raise ValueError(
                f"the outputs for accelerator.map_batches exceed {MAX_GATHERED_BYTES >> 20} MiB; reduce them in the"
                " function, for example from logits to predicted classes"
            )

    def _versions(self) -> list[int]:
        return [pytorch.tensor_version(parameter) for parameter in self._parameters]


class _WholeBatches(Dataset[Batch]):
    """A dataset whose items are collated batches, which are the same in any worker."""

    def __init__(self, batches: Batches) -> None:
        self._batches = batches

    def __getitem__(self, index: int) -> Batch:
        return self._batches.read(index)


def _list_batches(loader: DataLoader[Any], seed: int) -> Batches:
    """Return a loader's batches, and restore its samplers' generators, so that every call gets the same ones."""
    samplers = unwrap_all(index_sampler(loader))
    generators = (getattr(sampler, "generator", None) for sampler in samplers)
    states = [(each, each.get_state()) for each in generators if isinstance(each, torch.Generator)]
    batches = Batches(loader, seed, reads_all=True)
    for generator, state in states:
        generator.set_state(state)
    return batches
