"""With ``--adapt``, answers the sums over processes in Transformers' own models and losses. See ADR 85.

In a batch, that code sees one process for each shard, as the program does. Its other collectives are refused.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NamedTuple, NoReturn

from torch import Tensor

from muster._host.startup import process_view
from muster._origin import is_model_module, module_of


class Collective(NamedTuple):
    """A model's call of a function such as ``all_reduce``."""

    name: str
    line: str

    def refuse(self, reason: str) -> NoReturn:
        """End the program."""
        view = process_view()
        assert view is not None
        view.refuse(self.name, self.line, reason)


# Returns the sum over all shards, given the current shard's term.
Sum = Callable[[Tensor, Collective], Tensor]


class ModelSums:
    """The way in which the current batch gets its sums."""

    def __init__(self) -> None:
        self._sum: Sum | None = None

    @contextmanager
    def answering(self, sum_over_shards: Sum) -> Iterator[None]:
        """Enclose a batch whose sums ``sum_over_shards`` computes."""
        previous = self._sum
        self._sum = sum_over_shards
        try:
            yield
        finally:
            self._sum = previous

    def includes(self, frame: FrameType) -> bool:
        """Return whether a frame belongs to a model that is computing a batch of one of several shards."""
        view = process_view()
        if view is None or view.num_replicas == 1 or not is_model_module(module_of(frame)):
            return False
        return self._sum is not None or view.shard is not None

    def sum(self, term: Tensor, name: str, line: str) -> Tensor:
        """Return the result of the collective ``name``, which adds the shards' terms."""
        collective = Collective(name, line)
        if self._sum is None:
            collective.refuse("only a Transformers trainer without replica groups can sum a value over the shards")
        if term.requires_grad:
            collective.refuse("the shards cannot sum a value that has a gradient")
        return self._sum(term, collective)


def sum_of_equal_terms(term: Tensor, collective: Collective) -> Tensor:
    """Return the sum that shards with equal batches would get."""
    view = process_view()
    assert view is not None
    return term * view.num_replicas


MODEL_SUMS = ModelSums()
