"""Measures whether a loader's own iteration only passes on the batches of its ``DataLoader``.

Such a loader is read by index, like a plain one. The measurement runs both iterations for two whole epochs under the
same seed, each in a forked process, so it leaves no trace. Only the first batches are read, and then stand in for the
rest. An iteration that examines their tensors, draws random numbers or counts its epochs might treat a later batch
differently, and is therefore not bypassed.
"""

import hashlib
import pickle
import signal
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, NoReturn

import numpy
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from muster._data import libraries
from muster._data.contents import copy_of, digest_of
from muster._data.generators import OwnedGenerators
from muster._data.loader import initialize_worker
from muster._data.loader_parts import bases_of, has_own_iteration, layers_of, length_of
from muster._data.loader_state import LoaderState
from muster._data.preview import call_in_process
from muster._internals import pytorch
from muster._random import global_states, seed_for
from muster._scan.exclusions import instance_dict
from muster._types import Batch
from muster._warnings import Refusal, refusal_error

_NUM_READ = 4
# The length of an epoch for data that has none.
_ASSUMED_LENGTH = 10_000
# An iteration that yields nothing for this long waits for a thread that the forked process does not have.
_STALL_TIMEOUT_S = 60
_MAX_DEPTH = 6
# The properties that all batches of a loader are taken to share.
_COMMON_PROPERTIES = ("device", "dtype", "is_cuda")


class Bypass:
    """A loader that can be read through ``base``, without its own iteration."""

    def __init__(self, loader: object, base: DataLoader[Any]) -> None:
        self.base = base
        self._loader = loader
        self._layers = layers_of(loader) if _needs_measuring(loader) else []
        self._settings = self._current_settings()

    @staticmethod
    def of(loader: object) -> "Bypass | None":
        """Return the bypass of a loader, or None if its batches may differ from those of a plain ``DataLoader``."""
        bases = bases_of(loader)
        if _needs_measuring(loader) and not (len(bases) == 1 and _passes_on(loader, bases[0], _NUM_READ)):
            return None
        return Bypass(loader, bases[0])

    def check_settings(self) -> None:
        """Measure again if the program has changed a setting of the loader."""
        if (settings := self._current_settings()) != self._settings:
            self.check_batches(_NUM_READ)
            self._settings = settings

    def check_batches(self, count: int) -> None:
        """Refuse the loader unless it still passes on its batches, of which ``count`` are read."""
        if self._layers and not _passes_on(self._loader, self.base, max(count, _NUM_READ)):
            raise refusal_error(
                f"{type(self._loader).__name__} yields other batches than its DataLoader, but did not when training"
                " began, so Muster does not call its __iter__; make that change in the dataset or in collate_fn, or"
                " read the loader through muster.Stream",
                Refusal,
            )

    def _current_settings(self) -> list[tuple[str, str]]:
        attributes = (pair for layer in self._layers for pair in instance_dict(layer).items())
        return [
            (name, repr(value) if isinstance(value, int | float | str) else type(value).__name__)
            for name, value in attributes
            if name not in pytorch.LOADER_CACHES
        ]


def _needs_measuring(loader: object) -> bool:
    return has_own_iteration(loader) and not libraries.only_counts(loader)


def _passes_on(loader: Any, base: DataLoader[Any], num_read: int) -> bool:
    """Return whether a loader yields just the batches of ``base``. The first ``num_read`` of them are really read."""
    # A forked process would take the batches of this one's workers.
    if LoaderState(loader).has_iterator():
        return False
    try:
        own = call_in_process(lambda: _Trace(loader, base, num_read).digest(lambda: loader))
        plain = partial(pytorch.LOADER_ITERATOR.current(), base)
        return bool(own and own == call_in_process(lambda: _Trace(loader, base, num_read).digest(plain)))
    except RuntimeError:
        # The iteration may need a GPU, which a forked process cannot use. Training repeats any other error.
        return False


@dataclass(frozen=True)
class _Fetched:
    """A batch as the ``DataLoader`` has produced it."""

    batch: Batch
    indices: object
    outline: list[object]
    # The digests of the batch, and of its NumPy arrays, which cannot be watched. A stand-in has none.
    digest: bytes | None
    arrays_digest: bytes | None


class _Trace:
    """Observes two epochs of an iteration. It changes the loader and PyTorch, so it needs a process of its own."""

    def __init__(self, loader: object, base: DataLoader[Any], num_read: int) -> None:
        self._loader = loader
        self._base = base
        self._num_unread = num_read
        self._length = length_of(base) or _ASSUMED_LENGTH
        self._stand_ins: deque[_Fetched] = deque(maxlen=_NUM_READ)
        # The batches that the `DataLoader` has produced, but the iteration has not yet yielded.
        self._pending: deque[_Fetched] = deque()
        # Whether the iteration has used a tensor of a batch.
        self._is_examined = False
        self._digest = hashlib.sha256()
        # Dropping the last reference to the iterator of persistent workers would stop them.
        self._original_attributes = dict(vars(base))

    def digest(self, iterate: Callable[[], Iterable[Batch]]) -> bytes | None:
        """Return a digest of all that the iteration reads and draws, or None if it does more than pass on batches."""
        base = self._base
        if base.num_workers:
            initialize_worker(base, number=0, num_workers=1)
        vars(base).update(num_workers=0, pin_memory=False, timeout=0)
        pytorch.LOADER_FETCHER.wrap(lambda original: partial(self._create_fetcher, original))
        signal.signal(signal.SIGALRM, _raise_timeout)
        state = LoaderState(self._loader)
        for epoch in range(2):
            state.begin_pass((0, {}))
            if not self._follow(iterate, epoch):
                return None
            self._num_unread = 0
        return None if state.has_new_values() else self._digest.digest()

    def _follow(self, iterate: Callable[[], Iterable[Batch]], epoch: int) -> bool:
        """Add an epoch to the digest. Returns whether the iteration has only passed on its batches."""
        seed_for(0, epoch)
        pytorch.forget_workers(self._base)
        for layer in layers_of(self._loader):
            if hasattr(layer, "set_epoch"):
                layer.set_epoch(epoch)
        signal.alarm(_STALL_TIMEOUT_S)
        for batch in islice(iterate(), self._length + 1):
            signal.alarm(_STALL_TIMEOUT_S)
            if self._is_examined or not self._pending:
                return False
            fetched = self._pending.popleft()
            if list(_outline(batch)) != fetched.outline:
                return False
            if fetched.arrays_digest and fetched.arrays_digest != _arrays_digest(batch):
                return False
            self._digest.update(digest_of([fetched.indices, fetched.digest]))
        signal.alarm(0)
        self._digest.update(digest_of([global_states(), pickle.dumps(OwnedGenerators(self._base.dataset).states())]))
        return not (self._is_examined or self._pending)

    def _create_fetcher(self, original: Callable[..., Any], *arguments: Any) -> "_Fetcher":
        is_stream = isinstance(self._base.dataset, IterableDataset)
        return _Fetcher(self, original(*arguments), self._length if is_stream else None)

    def fetch(self, read: Callable[[Any], Batch], indices: Any) -> Batch:
        """Return the next batch of the ``DataLoader``, or a stand-in."""
        if self._num_unread or not self._stand_ins:
            self._num_unread = max(0, self._num_unread - 1)
            signal.alarm(0)
            batch = copy_of(read(indices))
            signal.alarm(_STALL_TIMEOUT_S)
            digest = digest_of(batch)
            for tensor in {id(leaf): leaf for leaf in _leaves(batch) if isinstance(leaf, Tensor)}.values():
                self._watch(tensor)
            fetched = _Fetched(batch, indices, list(_outline(batch)), digest, _arrays_digest(batch))
            self._stand_ins.append(fetched)
        else:
            first = self._stand_ins[0]
            self._stand_ins.rotate(-1)
            fetched = _Fetched(first.batch, indices, first.outline, digest=None, arrays_digest=None)
        self._pending.append(fetched)
        return fetched.batch

    def _watch(self, tensor: Tensor) -> None:
        """Notice any use of a tensor, except for a move to the device that it is already on."""
        kind: Any = type(tensor)

        def call(cls: type, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            result = kind.__torch_function__.__func__(cls, function, types, args, kwargs)
            is_move = getattr(function, "__name__", "") in ("to", "cpu", "contiguous") and result is args[0]
            is_common = getattr(getattr(function, "__self__", None), "__name__", "") in _COMMON_PROPERTIES
            self._is_examined |= not (is_move or is_common)
            return result

        tensor.__class__ = type(kind.__name__, (kind,), {"__torch_function__": classmethod(call)})


class _Fetcher:
    """Replaces the object with which a ``DataLoader`` reads batches. A stream ends after ``length`` of them."""

    def __init__(self, trace: _Trace, inner: Any, length: int | None) -> None:
        self._trace = trace
        self._inner = inner
        self._num_left = length

    def fetch(self, indices: Any) -> Batch:
        if self._num_left is not None:
            if not self._num_left:
                raise StopIteration
            self._num_left -= 1
        return self._trace.fetch(self._inner.fetch, indices)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


def _outline(batch: Batch) -> Iterator[object]:
    """Yield a description that is equal for containers of the very same objects."""
    for leaf in _leaves(batch):
        yield leaf if type(leaf) in (int, str) or isinstance(leaf, type) else (id(leaf),)


def _leaves(value: Any, depth: int = _MAX_DEPTH) -> Iterator[object]:
    """Yield the objects in a batch, and the type and the length of each container. A tuple counts as a list."""
    if not depth or isinstance(value, Tensor | type):
        yield value
        return
    if isinstance(value, list | tuple):
        items = list(value)
        yield list if type(value) is tuple else type(value)
    elif isinstance(value, Mapping):
        items = [part for pair in value.items() for part in pair]
        yield type(value)
    else:
        items = list(instance_dict(value).values())
        yield value
    yield len(items)
    for item in items:
        yield from _leaves(item, depth - 1)


def _arrays_digest(batch: Batch) -> bytes:
    return digest_of([leaf for leaf in _leaves(batch) if isinstance(leaf, numpy.ndarray)])


def _raise_timeout(*_: object) -> NoReturn:
    raise TimeoutError
