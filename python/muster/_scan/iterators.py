"""Reads the position of an iterator without advancing it, and without running the program's code."""

import gc
import itertools
import operator
import zlib
from collections.abc import Iterable, Iterator
from types import FrameType, GeneratorType
from typing import Any, NamedTuple

from muster._internals import pytorch
from muster._scan.exclusions import is_skipped
from muster._scan.graph import Kind, Named, children, fields, kind_of, walk

_MAX_VISITED = 64
_SEQUENCE_ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())))
_RANGE_ITERATOR = type(iter(range(0)))


class Counter(NamedTuple):
    """One of the numbers that make up a position."""

    value: int
    # Whether it is known to count stored batches. Any other may belong to a source of random ones.
    counts_batches: bool = False


def is_iterator(value: object) -> bool:
    """Return whether a value is an iterator that may yield data, unlike an open file or a progress bar."""
    return hasattr(type(value), "__next__") and not is_skipped(type(value))


def counters_of(iterator: object) -> dict[str, Counter]:
    """Return the counters of an iterator and of those that it wraps. One that wraps Muster's own loop has none."""
    counters = {}
    for path, part in itertools.islice(walk([("", iterator)], _parts), _MAX_VISITED):
        if type(part) is GeneratorType and _is_in_loop(part):
            return {}
        if counter := _read_counter(part):
            counters[path] = counter
    return counters


def _is_in_loop(generator: "GeneratorType[Any, Any, Any]") -> bool:
    frame = generator.gi_frame
    return generator.gi_running or (frame is not None and frame.f_globals.get("__name__", "").startswith("muster."))


def _read_counter(part: Any) -> Counter | None:
    cls = type(part)
    if cls is int:
        return Counter(part)
    if cls is itertools.count:
        return Counter(zlib.crc32(repr(part).encode()))
    if cls is _RANGE_ITERATOR:
        return Counter(operator.length_hint(part))
    if cls in _SEQUENCE_ITERATORS:
        _, (sequence,), *_ = part.__reduce__()
        return Counter(operator.length_hint(part), counts_batches=bool(sequence) and _is_batch(sequence[0]))
    if pytorch.is_loader_iterator(part):
        return Counter(pytorch.num_yielded(part), counts_batches=True)
    return None


def _is_batch(item: object) -> bool:
    parts = children("", item) if kind_of(item) is Kind.CONTAINER else [("", item)]
    return any(kind_of(part) is Kind.ARRAY for _, part in itertools.islice(parts, _MAX_VISITED))


def _parts(path: str, value: Any) -> Iterable[Named]:
    if not is_iterator(value) or _read_counter(value):
        return ()
    variables = fields(value)
    if type(value) is GeneratorType and value.gi_frame is not None:
        variables = dict(value.gi_frame.f_locals)
    named = [(f"{path}.{key}", item) for key, item in variables.items() if type(item) is int or is_iterator(item)]
    return named + [(f"{path}[{number}]", item) for number, item in enumerate(_wrapped(value))]


def _wrapped(iterator: object) -> Iterator[object]:
    """Yield the iterators that no attribute shows, such as those of ``zip`` or of a generator's ``for`` loops."""
    for referent in gc.get_referents(iterator):
        is_holder = type(referent) is FrameType or (type(referent) is tuple and len(referent) <= _MAX_VISITED)
        yield from filter(is_iterator, gc.get_referents(referent) if is_holder else [referent])
