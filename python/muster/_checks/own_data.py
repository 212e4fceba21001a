"""Refuses a loop that reads its data from an iterator or a cursor of its own. See ADR 89.

Each process has a copy of that, so all of them read the same data, and a restarted one starts over.
"""

import os
import pickle
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, NamedTuple

from torch import Tensor

from muster._checks.loss_graph import data_in, observing_losses
from muster._checks.repeats import MIN_STREAK, Reading, Repeats
from muster._checks.warnings import Warnings
from muster._results import Results
from muster._scan.digests import IncomparableError, digest
from muster._scan.exclusions import Scope
from muster._scan.generators import GENERATORS, GLOBAL_GENERATORS, state_bytes
from muster._scan.graph import Kind, Named, children, kind_of, walk
from muster._scan.iterators import Counter, counters_of, is_iterator
from muster._scan.script import LOOP_WRAPPERS, script_frames
from muster._scan.variables import Namespace, Role, read_in_loop
from muster._state.variables import SavedVariables

# These limits bound the size of a micro-batch's results.
_MAX_SOURCES = 6
_MAX_VALUES = 8
_MAX_ITEMS = 64

# A position in stored batches needs no further evidence than that it moves on.
_MIN_STREAK_OF_BATCHES = 2

# The names of the values that are not variables.
_POSITION = "<position>"
_INPUTS = "<inputs>"
_GRADIENT = "<gradient>"

_ADVICE = (
    "pass the data to run.steps, as a DataLoader or a muster.Stream, or choose the samples from run.step and the shard"
    " number that the inner loop yields"
)


class _Source(NamedTuple):
    """A variable that a micro-batch has advanced."""

    name: str
    # The path of a counter within an iterator.
    part: str
    position: int
    # "batches" (an iterator over stored batches), "iterator", "cursor" (a random generator, or an integer that is in
    # an object or is read), "number" (an integer that may only count), or "beside samples" (a cursor or a number in a
    # loop that also gets samples).
    kind: str


class OwnDataCheck:
    """Finds two processes that get the same data after they have advanced a variable to the same position.

    Either fact alone is harmless: shards may share a schedule, and a variable may count micro-batches.
    """

    def __init__(self, namespaces: Iterable[Namespace], saved: SavedVariables, phase: int, warnings: Warnings) -> None:
        self._namespaces = [namespace for namespace in namespaces if namespace.role is Role.SCRIPT]
        self._saved = saved
        self._key = f"first data {phase}"
        self._warnings = warnings
        self._process = int.from_bytes(os.urandom(6), "little")
        self._repeats = Repeats()
        # An iterator that is older than the loop cannot know the shard. Its first name is kept, because the inner loop
        # may assign the iterator of a shard to a variable.
        self._initial = {id(iterator): (name, iterator) for name, iterator in _iterators(self._variables())}
        self._last_counters = {key: counters_of(iterator) for key, (_, iterator) in self._initial.items()}
        # The names that the inner loop reads.
        self._read_names: set[str] | None = None
        # The readings of the first two micro-batches for which this process has advanced those iterators.
        self._first_readings: list[list[Reading]] = []

    @property
    def has_iterators(self) -> bool:
        return bool(self._initial)

    @property
    def is_suspicious(self) -> bool:
        return self._repeats.is_suspicious

    @contextmanager
    def observing(self, results: Results, has_samples: bool) -> Iterator[None]:
        """Enclose a micro-batch, and record what it has advanced and read."""
        variables = self._variables()
        iterators = {id(each): (name, each) for name, each in _iterators(variables)}
        iterators.update({key: self._initial[key] for key in iterators.keys() & self._initial.keys()})
        counters = {key: counters_of(iterator) for key, (_, iterator) in iterators.items()}
        cursors = self._cursors()
        identities = {name: id(value) for name, value in variables.items()}
        del variables
        data: list[Tensor] = []
        with observing_losses(lambda loss: data.extend(islice(data_in(loss.grad_fn), _MAX_VALUES))):
            yield
        sources = [source for key, named in iterators.items() for source in self._advanced(*named, counters[key])]
        if cursors:
            advanced = [now for name, now in self._cursors().items() if cursors.get(name, now) != now]
            # The loop may use its samples, so only equal gradients show that it ignores them.
            sources += [each._replace(kind="beside samples") for each in advanced] if has_samples else advanced
        del sources[_MAX_SOURCES:]
        moved = self._moved_initial(sources, has_samples) if len(self._first_readings) < 2 else []
        if not (sources or moved):
            return
        inputs = list(_digests(data))
        assigned = [(name, value) for name, value in self._variables().items() if identities.get(name) != id(value)]
        arrays = dict(islice(_arrays(assigned), _MAX_VALUES))
        values = dict(zip(arrays, _digests(arrays.values()), strict=True))
        # The graph of a compiled model does not show its inputs.
        values[_INPUTS] = _checksum(inputs or values)
        values.update({f"<input {number}>": value for number, value in enumerate(inputs)})
        results.marks["own"] = self._process, list(map(tuple, sources)), values
        if moved:
            self._check_restart(list(_readings(0, moved, values)))

    def receive(self, slices: Iterable[tuple[Sequence[Results], int, int]]) -> None:
        """Compare the results of an observed step.

        Each slice comes with a checksum of its gradient or 0, and with its coordinate within a replica group.
        """
        readings: list[Reading] = []
        for shard, gradient, coordinate in slices:
            for process, sources, values in (results.marks["own"] for results in shard if "own" in results.marks):
                readings += _readings(process, map(_Source._make, sources), values, gradient, coordinate)
        certainties: dict[str, bool] = {}
        for (name, _, value_name, is_certain), streak in self._repeats.add_step(readings).items():
            if streak >= (_MIN_STREAK_OF_BATCHES if value_name == _POSITION else MIN_STREAK):
                certainties[name] = certainties.get(name, False) or is_certain
        message = (
            f"several ranks get the same data as the inner loop advances {', '.join(sorted(certainties))}, so it trains"
            f" on duplicates; each process has its own copy of a variable; {_ADVICE}"
        )
        if any(certainties.values()):
            self._warnings.refuse("equal-shards", message)
        elif certainties:
            self._warnings.warn("duplicates", message, kind="unknowable")

    def _moved_initial(self, sources: list[_Source], has_samples: bool) -> list[_Source]:
        """Return the sources that are older than the loop. Without samples, the outer loop may have advanced them."""
        names = {name for name, _ in self._initial.values()}
        moved = [source for source in sources if source.name in names]
        if not (moved or has_samples):
            for key, named in self._initial.items():
                # The outer loop may also take a batch for another purpose, so its position proves nothing.
                moved += [each._replace(kind="iterator") for each in self._advanced(*named, self._last_counters[key])]
        self._last_counters = {key: counters_of(iterator) for key, (_, iterator) in self._initial.items()}
        return moved[:_MAX_SOURCES]

    def _check_restart(self, readings: list[Reading]) -> None:
        """Compare this process's first micro-batch with that of the job, which its second one tells from constants."""
        self._first_readings.append(readings)
        recorded = self._saved.own.get(self._key)
        if len(self._first_readings) == 1:
            known = pickle.loads(recorded) if recorded else ()
            for reading in readings:
                if _checksum(reading) in known:
                    self._warnings.refuse(
                        "equal-shards",
                        f"the iterator {reading.topic[0]} has started over in this process, so the inner loop gets the"
                        f" same data as in its first steps, and trains on duplicates; {_ADVICE}",
                    )
        elif not recorded:
            second = {reading.topic: reading.value for reading in readings}
            changing = [each for each in self._first_readings[0] if second.get(each.topic, each.value) != each.value]
            if changing:
                self._saved.own[self._key] = pickle.dumps(list(map(_checksum, changing[:_MAX_ITEMS])), protocol=4)

    def _variables(self) -> dict[str, Any]:
        return {variable.name: variable.get() for each in self._namespaces for variable in each.variables()}

    def _advanced(self, name: str, iterator: object, before: dict[str, Counter]) -> Iterator[_Source]:
        for part, counter in counters_of(iterator).items():
            if before.get(part) != counter:
                is_known = counter.counts_batches and id(iterator) in self._initial
                yield _Source(name, part, counter.value, "batches" if is_known else "iterator")

    def _cursors(self) -> dict[str, _Source]:
        if self._read_names is None:
            self._read_names = read_in_loop(script_frames([*LOOP_WRAPPERS, "contextlib"])[0])
        cursors = {}
        for namespace in self._namespaces:
            is_in_object = namespace.parent is not None and not namespace.has_items
            for variable in namespace.variables():
                name = variable.name
                value = variable.get()
                if type(value) is int:
                    is_cursor = is_in_object or variable.key in self._read_names
                    cursors[name] = _Source(name, "", value, "cursor" if is_cursor else "number")
                elif issubclass(type(value), GENERATORS) and all(value is not each for each in GLOBAL_GENERATORS):
                    cursors[name] = _Source(name, "", zlib.crc32(state_bytes(value)), "cursor")
        return cursors


def _readings(
    process: int, sources: Iterable[_Source], values: dict[str, int], gradient: int = 0, coordinate: int = 0
) -> Iterator[Reading]:
    """Yield the evidence that each source needs. A topic ends with whether its repetition is certain to be wrong."""
    for name, part, position, kind in sources:
        if kind == "batches":
            # The members of a group may have divided the batches among themselves.
            yield Reading((name, (part, coordinate), _POSITION, True), process, position, position)
        if kind in ("batches", "iterator"):
            # Any value will do, such as the labels of images that are augmented at random.
            yield from (Reading((name, part, key, True), process, position, value) for key, value in values.items())
        else:
            # An integer may only count, while the shards get the same prompt and their own random numbers.
            if kind != "beside samples":
                yield Reading((name, part, _INPUTS, kind == "cursor"), process, position, values[_INPUTS])
            if gradient:
                yield Reading((name, part, _GRADIENT, True), process, _checksum([position, gradient]), values[_INPUTS])


def _iterators(variables: dict[str, Any]) -> Iterator[Named]:
    return ((name, value) for name, value in walk(variables.items(), _items, max_depth=1) if is_iterator(value))


def _arrays(variables: Iterable[Named]) -> Iterator[Named]:
    """Yield the tensors and arrays among some values that may be data."""
    for name, value in walk(variables, _items, max_depth=2):
        if kind_of(value) is Kind.ARRAY and not (isinstance(value, Tensor) and value.requires_grad):
            yield name, value


def _items(name: str, value: Any) -> Iterable[Named]:
    return islice(children(name, value), _MAX_ITEMS) if kind_of(value) is Kind.CONTAINER else ()


def _digests(arrays: Iterable[object]) -> Iterator[int]:
    for array in arrays:
        checksum = 0
        with suppress(IncomparableError):
            checksum = digest(array, Scope.without())
        yield checksum


def _checksum(value: object) -> int:
    return zlib.crc32(repr(value).encode())
