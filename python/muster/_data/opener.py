"""Opens a stream, at its start or at a position."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from types import GeneratorType
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from muster._data import libraries
from muster._data.generators import OwnedGenerators
from muster._data.loader_parts import bases_of
from muster._random import seed_for
from muster._serialize import dumps, loads
from muster._types import Sample


class Opener:
    """Creates the iterators over a stream. It knows the stream's way to seek, if there is one.

    Args:
        open_stream: Returns the stream. It gets the number of elements to leave out, if it has a parameter ``start``.
        keys: The seeds of the stream. Only the first one seeds ``open_stream``.
        context: Encloses all use of the stream's iterator.
        shared: The stream, if it is one object for all epochs. Its generators are seeded for each later epoch.
        loader: The object that yields the stream's elements, if ``open_stream`` returns only an iterator over them.
        max_dataset_state_bytes: The limit on the state of the dataset in a plain ``DataLoader``. The program has not
            asked for that to be saved, so it is simply not used if it is larger, or if it cannot be saved.
    """

    def __init__(
        self,
        open_stream: Callable[..., Any],
        keys: tuple[int, ...],
        context: Callable[[], AbstractContextManager[None]] = nullcontext,
        shared: object = None,
        loader: object = None,
        max_dataset_state_bytes: int = 0,
    ) -> None:
        self.keys = keys
        self.context = context
        self.stream: Any = None
        self._open_stream = open_stream
        self._start_parameter = _start_parameter(open_stream)
        self._is_shared = shared is not None
        self._loader = loader
        self._max_dataset_state_bytes = max_dataset_state_bytes
        self._generators = OwnedGenerators(shared)
        self._initial_generators = self._generators.states()
        # The initial states of the generators that the stream draws from, once those are known.
        self._drawn: dict[str, bytes] | None = None
        # The object that has the stream's `state_dict`, and its state before any iteration.
        self._stateful: Any = None
        self._initial_state: bytes | None = None
        # The library's dataset that can seek, and the number of its samples in each element of the stream.
        self._counted: tuple[Any, int] | None = None

    @property
    def name(self) -> str:
        """The stream's name in messages."""
        kind = type(self.stream if self._loader is None else self._loader)
        return f"the stream {self.stream.__qualname__}" if kind is GeneratorType else kind.__name__

    @property
    def has_workers(self) -> bool:
        """Whether other processes read the stream ahead."""
        loaders = bases_of(self.stream if self._loader is None else self._loader)
        return any(loader.num_workers for loader in loaders)

    @property
    def takes_start(self) -> bool:
        return self._start_parameter is not None

    @property
    def has_state(self) -> bool:
        """Whether the stream that was opened last seeks by its ``state_dict``."""
        return self._stateful is not None and not self.takes_start

    @property
    def can_seek(self) -> bool:
        """Whether the stream that was opened last has any way to seek."""
        return self.takes_start or self.has_state or self._counted is not None

    def open(self, epoch: int, start: int = 0, state: bytes | None = None) -> tuple[Iterator[Sample], int]:
        """Return an iterator and its position. That is ``start``, where the stream had ``state``, or else 0."""
        seed_for(self.keys[0], epoch)
        previous = self.stream
        previous_stateful = self._stateful
        parameter = self._start_parameter
        needs_start = parameter is not None and (start > 0 or parameter.default is parameter.empty)
        self.stream = self._open_stream(start=start) if needs_start else self._open_stream()
        if self.stream is not previous:
            self._find_way_to_seek()
        if self._stateful is not previous_stateful:
            self._initial_state = self.state(verify=True) if self.has_state else None
        elif self._initial_state is not None and state is None:
            # An epoch must not depend on what this process happened to read before. This state may include an epoch,
            # so it is loaded first.
            self._stateful.load_state_dict(loads(self._initial_state))
        libraries.set_stream_epoch(self.stream, epoch)
        if self._is_shared:
            libraries.set_epoch_counters(self.stream, epoch)
        reached = start if self.takes_start else 0
        if self.has_state and state is not None:
            self._stateful.load_state_dict(loads(state))
            reached = start
        elif self._counted and not self.takes_start:
            dataset, batch_size = self._counted
            libraries.seek_counted(dataset, epoch, start * batch_size)
            reached = start
        seed_for(*self.keys, epoch, -1)
        with self.context():
            return _advancing(iter(self.stream)), reached

    def state(self, verify: bool) -> bytes | None:
        """Return the stream's serialized state, if it is usable. With ``verify``, also check that it can be loaded."""
        is_optional = self._stateful is not self.stream
        try:
            state = dumps(self._stateful.state_dict())
            if verify:
                loads(state)
        except Exception as error:
            if is_optional:
                return None
            raise TypeError(f"cannot save the state_dict of {type(self._stateful).__name__}: {error}") from error
        return None if is_optional and len(state) > self._max_dataset_state_bytes else state

    def reset_generators(self, epoch: int, read_first_chunk: Callable[[], None]) -> None:
        """Make the stream's own generators independent of what this process has read before."""
        if self.stream is None and not epoch:
            return
        if self._drawn is None:
            self._drawn = {}
            # A generator that the stream only copies must keep its seed, as in Hugging Face Datasets.
            if initial := self._initial_generators:
                current = self._generators.states()
                self._generators.restore(initial)
                read_first_chunk()
                after = self._generators.states()
                self._drawn = {path: state for path, state in initial.items() if state != after[path]}
                self._generators.restore(current)
        self._generators.restore(self._drawn)
        if epoch:
            self._generators.seed_only(self._drawn, *self.keys, epoch)

    def _find_way_to_seek(self) -> None:
        stream = self.stream
        self._stateful = stream if _has_state_dict(stream) else None
        self._counted = (stream, 1) if libraries.is_counted(stream) else None
        if type(stream) is DataLoader:
            # Worker processes have copies of the dataset, which have also read ahead.
            if not stream.num_workers and stream.batch_size and _is_stateful_stream(stream.dataset):
                self._stateful = stream.dataset
            is_counted = libraries.is_counted_in_workers if stream.num_workers else libraries.is_counted
            if is_counted(stream.dataset):
                self._counted = stream.dataset, stream.batch_size or 1


def _advancing(iterator: Iterator[Sample]) -> Iterator[Sample]:
    """Use an iterator as one ``for`` loop does. Some start over when ``iter`` is called again, or after their end."""
    while True:
        try:
            yield next(iterator)
        except StopIteration:
            return


def _start_parameter(function: Callable[..., Any]) -> inspect.Parameter | None:
    try:
        parameter = inspect.signature(function).parameters.get("start")
    except ValueError:
        # A built-in function, such as `range`.
        return None
    is_keyword = parameter and parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
    return parameter if is_keyword else None


def _is_stateful_stream(dataset: object) -> bool:
    return isinstance(dataset, IterableDataset) and _has_state_dict(dataset)


def _has_state_dict(stream: Any) -> bool:
    if not (hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")):
        return False
    try:
        inspect.signature(stream.state_dict).bind()
    except TypeError:
        return False
    except ValueError:
        # A native method has no signature.
        return True
    return True
