"""Data that can only be read in sequence. A cursor, saved with each step, lets any rank resume reading it."""

import copy
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch import Tensor

from muster._data.generators import OwnedGenerators
from muster._data.samples import set_epoch, single_threaded, unwrap_all
from muster._random import seed_for
from muster._serialize import dumps, loads
from muster._types import Sample
from muster._warnings import warn

# A position in an epoch: the number of groups (see `Reader`) read so far, a digest of the next group, and the stream's
# serialized `state_dict` or None. The digest is empty at the end of an epoch, and None at its start.
Cursor = tuple[int, bytes | None, bytes | None]
START: Cursor = (0, None, None)

_SCALARS = (int, float, str)
# The maximum depth to which the attributes of unknown types are hashed. The limit also breaks reference cycles.
_MAX_DEPTH = 3


@dataclass(frozen=True)
class Stream:
    """Streaming data, with an independent stream of micro-batches for each shard.

    Args:
        open: A function that takes a shard's number and the number of shards, and returns a new iterable of
            micro-batches. If the iterable has ``state_dict`` and ``load_state_dict``, a rank that takes over the shard
            resumes from that state. Otherwise it reads and skips the micro-batches that were already used.
    """

    open: Callable[[int, int], Iterable[Any]]


class Reader:
    """Reads groups of consecutive elements from a stream. It reads one group ahead, to know where an epoch ends."""

    def __init__(
        self,
        open_stream: Callable[[], Any],
        group_size: int,
        limit: int | None,
        keys: tuple[int, ...],
        multiple: int = 1,
        context: Callable[[], AbstractContextManager[None]] = nullcontext,
        owner: object = None,
        loader_name: str | None = None,
    ) -> None:
        """An epoch has at most ``limit`` elements, rounded down to ``multiple``.

        ``keys`` seed the stream; only the first key seeds ``open_stream``. All reads happen inside ``context``.
        ``owner`` is a stream that all epochs share. Its own generators are seeded for each epoch after the first.
        With ``loader_name``, ``open_stream`` returns the batches of that loader, and itself makes them repeatable.
        """
        self._multiple = multiple
        self._context = context
        self._generators = OwnedGenerators(owner)
        self._initial_generators = self._generators.states()
        # The initial states of the generators that the stream draws from, once those are known.
        self._drawn: dict[str, bytes] | None = None
        # The epoch and digest of the first group that this process read from the start of an epoch.
        self._first_group: tuple[int, bytes | None] | None = None
        self._loader_name = loader_name
        self._is_repeatable = loader_name is not None
        self._open_stream = open_stream
        self._group_size = group_size
        self._limit = limit
        self._seed_keys = keys
        self._stream: Any = None
        self._initial_state: bytes | None = None
        self._elements: Iterator[Sample] = iter(())
        self._epoch = -1
        self._num_read = 0
        # The last groups that were read, with the cursor before each, by number.
        self._groups: dict[int, tuple[Cursor, list[Sample]]] = {}
        self._is_state_dict_reliable = True

    def read(self, epoch: int, cursor: Cursor) -> tuple[list[Sample], Cursor]:
        """Return the group at ``cursor``, which is empty at the end of the stream, and the cursor after it."""
        count, digest, state = cursor
        if digest == b"":
            return [], cursor
        if epoch != self._epoch or count not in self._groups:
            can_resume = state is not None and self._is_state_dict_reliable
            if not (can_resume and self._resume(epoch, cursor)):
                self._replay(epoch, count)
        (_, found, _), group = self._groups[count]
        if digest is not None and found != digest:
            alternative = "" if self._loader_name else ", or give it state_dict and load_state_dict methods"
            raise RuntimeError(
                f"{self._loader_name or type(self._stream).__name__} cannot be resumed: after {count} batches of epoch"
                f" {epoch + 1}, it does not yield the same data as before; make it reproducible with a fixed file order"
                f" and seed{alternative}. If the data has changed, start over with --fresh"
            )
        if count + 1 not in self._groups:
            self._read_group()
        return group, self._groups[count + 1][0]

    def read_ahead(self, first: int, count: int) -> list[list[Sample]]:
        """Return ``count`` groups, starting with the one that was just read. They are kept for :meth:`read`."""
        while self._num_read < first + count:
            known = self._groups
            self._read_group()
            self._groups = {**known, **self._groups}
        return [self._groups[number][1] for number in range(first, first + count)]

    def digest(self, count: int) -> bytes | None:
        """Return the digest of the group that was just read."""
        (_, digest, _), _ = self._groups[count]
        return digest

    def _resume(self, epoch: int, cursor: Cursor) -> bool:
        """Load the stream's state. Returns whether the stream then continues with the expected data."""
        count, digest, state = cursor
        self._open(epoch, state)
        self._num_read = count
        if not self._is_state_dict_reliable:
            self._epoch = -1
            return False
        self._read_group()
        if self.digest(count) != digest:
            warn(
                f"the state_dict of {type(self._stream).__name__} does not restore its position exactly; reading and"
                f" skipping {count} batches instead",
                kind="speed",
            )
            self._is_state_dict_reliable = False
            self._epoch = -1
        return self._is_state_dict_reliable

    def _replay(self, epoch: int, count: int) -> None:
        if epoch != self._epoch or count < self._num_read:
            self._check_repeatable()
            self._open(epoch, None)
        while self._num_read < count:
            if self._num_read:
                self._next_group(keep=False)
            else:
                self._read_group()
        self._read_group()

    def _check_repeatable(self) -> None:
        """Raise an error if an iteration has changed the stream, so that a new process would read other data."""
        if self._first_group is None or self._is_repeatable:
            return
        epoch, digest = self._first_group
        self._open(epoch, None)
        self._read_group()
        if self.digest(0) != digest:
            raise RuntimeError(
                f"{type(self._stream).__name__} cannot be resumed: it starts differently each time that it is iterated;"
                " it must start over, shuffle only copies of its own lists, and vary its order through"
                " set_epoch(epoch) or the global generators"
            )
        self._is_repeatable = True

    def _reset_generators(self, epoch: int) -> None:
        """Make the stream's own generators independent of what this process has read before."""
        if self._stream is None and not epoch:
            return
        if self._drawn is None:
            self._drawn = {}
            # A generator that the stream only copies must keep its seed, as in Hugging Face Datasets.
            if initial := self._initial_generators:
                current = self._generators.states()
                self._generators.restore(initial)
                self._open(0, None)
                self._next_group(keep=False)
                after = self._generators.states()
                self._drawn = {path: state for path, state in initial.items() if state != after[path]}
                self._generators.restore(current)
        self._generators.restore(self._drawn)
        if epoch:
            self._generators.seed_only(self._drawn, *self._seed_keys, epoch)

    def _open(self, epoch: int, state: bytes | None) -> None:
        self._reset_generators(epoch)
        seed_for(self._seed_keys[0], epoch)
        previous = self._stream
        self._stream = self._open_stream()
        if self._stream is not previous:
            self._initial_state = self._state()
            # Hugging Face Datasets omits its shuffle buffer from the state, and checking one group may not detect that.
            if any("BufferShuffled" in type(part).__name__ for part in unwrap_all(self._stream)):
                self._is_state_dict_reliable = False
        elif state is None:
            # An epoch must not depend on what this process happened to read before.
            state = self._initial_state
        set_epoch(self._stream, epoch)
        if state is not None:
            self._stream.load_state_dict(loads(state))
        seed_for(*self._seed_keys, epoch, -1)
        with self._context():
            self._elements = iter(self._stream)
        self._epoch = epoch
        self._num_read = 0
        self._groups = {}

    def _state(self) -> bytes | None:
        if not (hasattr(self._stream, "state_dict") and hasattr(self._stream, "load_state_dict")):
            return None
        try:
            state = dumps(self._stream.state_dict())
            if self._num_read <= 1:
                loads(state)
        except Exception as error:
            raise TypeError(f"cannot save the state_dict of {type(self._stream).__name__}: {error}") from error
        return state

    def _read_group(self) -> None:
        count = self._num_read
        state = self._state() if count else None
        group = self._next_group(keep=True)
        self._groups = {known: value for known, value in self._groups.items() if known == count - 1}
        digest = digest_of(group)[:8] if group else b""
        self._groups[count] = (count, digest, state), group
        if not count and self._first_group is None:
            self._first_group = self._epoch, self.digest(0)

    def _next_group(self, keep: bool) -> list[Sample]:
        size = self._group_size
        if self._limit is not None:
            size = max(0, min(size, self._limit - self._num_read * size))
        seed_for(*self._seed_keys, self._epoch, self._num_read)
        self._num_read += 1
        with single_threaded(), self._context():
            # A stream may reuse an element's memory for the next one.
            group = [copy_of(element) if keep else None for element in islice(self._elements, size)]
        return group[: len(group) - len(group) % self._multiple]


def copy_of(value: Any) -> Any:
    """Return a deep copy of samples. ``copy.deepcopy`` would copy the whole storage of a tensor view."""
    if isinstance(value, Tensor):
        return value.clone()
    if type(value) is dict:
        return {key: copy_of(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(item if type(item) in _SCALARS else copy_of(item) for item in value)
    return copy.deepcopy(value)


def digest_of(value: object) -> bytes:
    """Return the SHA-256 digest of the contents of samples."""
    digest = hashlib.sha256()
    for part in _contents(value):
        digest.update(part)
    return digest.digest()


def _contents(value: Any, depth: int = 0) -> Iterator[bytes]:
    if isinstance(value, Tensor):
        yield dumps(value.to_dense() if value.is_sparse else value)
    elif isinstance(value, Mapping):
        yield from _contents(list(value.items()), depth)
    elif isinstance(value, list | tuple) and not all(type(item) in _SCALARS for item in value):
        yield b"[%d" % len(value)
        for item in value:
            yield from _contents(item, depth)
    elif isinstance(value, list | tuple | int | float | str | bytes):
        yield repr(value).encode()
    elif hasattr(value, "tobytes"):
        # A NumPy array or an image. An array of objects holds their addresses.
        if getattr(value, "dtype", None) == "object":
            yield from _contents(value.tolist(), depth)
        else:
            yield value.tobytes()
    elif hasattr(value, "__dataclass_fields__"):
        yield from _contents([getattr(value, name) for name in value.__dataclass_fields__], depth)
    else:
        yield type(value).__name__.encode()
        if depth < _MAX_DEPTH:
            # Private attributes may hold handles and addresses, which differ between processes.
            public = {name: item for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
            yield from _contents(public, depth + 1)
