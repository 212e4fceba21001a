"""Data that can only be read in sequence, and a position in it. See ADR 87."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple


@dataclass(frozen=True)
class Stream:
    """Streaming data, with an independent stream of micro-batches for each shard.

    A rank that takes over a shard has to reach its position. It passes ``start`` if ``open`` has that parameter, or
    else loads the iterable's ``state_dict``. Without either, it reads and skips the micro-batches that were used.

    Args:
        open: A function that takes a shard's number and the number of shards, and returns a new iterable of
            micro-batches. If it also has a parameter ``start``, it must leave out that many of the first micro-batches.
        exact: Whether the stream yields the same data each time that it is opened. With False, a job survives failures
            whatever the stream then yields, but they change its results.
        counts: A function that takes a micro-batch and returns numbers or tensors by name, such as its number of
            tokens. :attr:`Step.counts` has their totals over a step before that step is computed.
    """

    open: Callable[..., Iterable[Any]]
    _: KW_ONLY
    exact: bool = True
    counts: Callable[[Any], Mapping[str, Any]] | None = None


class Position(NamedTuple):
    """A position in an epoch of a stream, from which any process can continue. It is stored as a plain tuple.

    A stream is read in chunks of equal size: the elements of one step of the first phase that reads it.
    """

    chunk: int = 0
    # The digest of that chunk. It is empty at the end of the epoch, and None if it is unknown.
    digest: bytes | None = None
    # The stream's serialized `state_dict` before that chunk.
    state: bytes | None = None
    # The number of the chunk's elements that are used already.
    offset: int = 0
    # Whether the stream must yield the same chunk again.
    is_exact: bool = True
    # Whether the stream's way to seek, if it has one, is not known to be wrong.
    may_seek: bool = True

    @property
    def is_end(self) -> bool:
        return self.digest == b""


START = Position()
