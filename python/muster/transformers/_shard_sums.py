"""Sums a value in a model's loss, such as its number of boxes, over the shards of a training step. See ADR 85.

Ranks exchange nothing before the end of a step. A rank therefore finds all terms itself, with a forward pass for each
of the step's batches. That happens once per step, and only when the model asks for a sum.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import count

import torch
from torch import Tensor, nn
from transformers import Trainer

from muster._adapter import shard_rank
from muster._adapter.model_sums import MODEL_SUMS, Collective, sum_of_equal_terms
from muster._adapter.overrides import overriding
from muster._adapter.rollback import Rollback
from muster._adapter.run import AdapterRun
from muster._data.contents import copy_of
from muster._data.samples import BatchPosition
from muster._data.sources import ShardData, Source
from muster._internals import pytorch
from muster._loop.step import Step
from muster._random import restoring_generators
from muster._tensors import traversal
from muster._types import Batch, SourceCursor
from muster.transformers import _update

# The shards' terms, by the number of a micro-batch in its shard, and of a collective in that micro-batch.
_Terms = dict[tuple[int, int], dict[int, Tensor]]


class ShardSums:
    """Gives each micro-batch the sums over the micro-batches that the stock processes would compute at that time."""

    def __init__(self, trainer: Trainer, model: nn.Module, run: AdapterRun, source: Source) -> None:
        self._trainer = trainer
        self._model = model
        self._run = run
        self._terms: _Terms | None = None
        # The data of the current shard, and of those that have been read for their terms.
        self._data: dict[int, ShardData] = {}
        self._micro_batches = count()
        self._seek = source.seek
        self._read = source.read
        vars(source).update(seek=self._begin_step, read=self._begin_shard)

    def in_micro_batch(self, step: Step) -> AbstractContextManager[None]:
        """Return the context for the next micro-batch."""
        return MODEL_SUMS.answering(partial(self._sum, step, next(self._micro_batches), count()))

    def _begin_step(self, number: int, cursor: SourceCursor) -> BatchPosition:
        self._terms = None
        self._data = {}
        return self._seek(number, cursor)

    def _begin_shard(self, shard: int) -> ShardData:
        self._micro_batches = count()
        if self._terms is not None:
            return self._data.pop(shard, None) or self._read(shard)
        self._data.clear()
        self._data[shard] = self._read(shard)
        return self._data[shard]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _sum(self, step: Step, number: int, calls: Iterator[int], term: Tensor, collective: Collective) -> Tensor:
        if self._terms is None:
            with self._leaving_no_trace(step.shard, number):
                self._terms = self._find_terms(step.num_shards, collective)
            # Training may change these batches, so a shard that is computed again reads them again.
            del self._data[step.shard]
        terms = self._terms.get((number, next(calls)), {})
        # Other ranks have used the same pass to predict this term.
        if step.shard not in terms or not torch.equal(terms[step.shard], term):
            collective.refuse("its value changes when the batch is computed again, so other shards cannot know it")
        return torch.stack(list(terms.values())).sum(dim=0, dtype=term.dtype)

    def _find_terms(self, num_shards: int, collective: Collective) -> _Terms:
        self._run.warnings.warn(
            "shard sums",
            f"{collective.name} at {collective.line} sums over all processes, so in each step, every rank also reads"
            f" the batches of all {num_shards} shards and runs their forward passes; `muster run --torchrun` is faster"
            " on many ranks",
            kind="speed",
        )
        terms: _Terms = {}
        for shard in range(num_shards):
            if shard not in self._data:
                self._data[shard] = self._read(shard)
            for number, (batch, _) in enumerate(self._data[shard].micro_batches):
                self._run.seed_micro_batch(shard, number)
                with shard_rank.computing(shard):
                    found = self._terms_of(batch, collective)
                for call, term in enumerate(found):
                    terms.setdefault((number, call), {})[shard] = term
        return terms

    def _terms_of(self, batch: Batch, collective: Collective) -> list[Tensor]:
        """Run a batch's training step without its backward pass, and return the terms of its sums."""
        trainer = self._trainer
        terms = []

        def record(term: Tensor, collective: Collective) -> Tensor:
            terms.append(term.clone())
            return sum_of_equal_terms(term, collective)

        (batch,), num_labels = trainer.get_batch_samples(iter([batch]), 1, trainer.args.device)
        try:
            with MODEL_SUMS.answering(record), torch.no_grad(), pytorch.BACKWARD.installed(lambda *_, **__: None):
                _update.training_step(trainer, self._model, copy_of(batch), num_labels)
        except torch.cuda.OutOfMemoryError:
            raise
        except RuntimeError as error:
            first_line = str(error).partition("\n")[0]
            collective.refuse(f"its terms need a training step without gradients, which has failed ({first_line})")
        return terms

    @contextmanager
    def _leaving_no_trace(self, shard: int, number: int) -> Iterator[None]:
        """Enclose other passes in the middle of a micro-batch's own forward pass."""
        trainer = self._trainer
        # Copying the divisor would count as a use of it.
        with overriding(trainer, current_gradient_accumulation_steps=1):
            rollback = Rollback([trainer.model, trainer, trainer.state, trainer.control])
            with restoring_generators(traversal.parameters(trainer.model)), trainer.callback_handler.muted():
                yield
                # The run remembers its last seed.
                self._run.seed_micro_batch(shard, number)
            rollback.restore()
        # It may hold weights that were converted without a gradient.
        torch.clear_autocast_cache()
