"""Runs a loader's own iteration, so that every process gets the same batches in an epoch.

The iteration has its own copy of the global and the datasets' generators, in place only while a batch is requested. A
background thread of the loader would draw from those of the training loop in between, so it has to wait at a gate
before it advances a ``DataLoader``.
"""

import os
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import cache, partial
from itertools import islice
from typing import Any, ClassVar

import torch
from torch.utils.data import DataLoader

from muster._data.generators import OwnedGenerators
from muster._data.loader import sampler_generators, seed_sampler
from muster._data.loader_parts import bases_of, index_sampler, layers_of
from muster._data.loader_state import LoaderState, Origin
from muster._data.samples import set_epoch, single_threaded, unwrap_all
from muster._internals import pytorch
from muster._random import global_states, hash_keys, seed_for, using_states
from muster._scan.exclusions import instance_dict
from muster._types import Batch

_END = object()


class OwnIteration:
    """The epochs of a loader. Each has at most ``limit`` batches."""

    def __init__(self, loader: Any, seed: int, limit: int | None = None) -> None:
        self.name = type(loader).__name__
        self._loader = loader
        self._seed = seed
        self._limit = limit
        self._bases = bases_of(loader)
        samplers = [part for base in self._bases for part in unwrap_all(index_sampler(base))]
        self._sampler_generators = sampler_generators(samplers)
        self._owned = OwnedGenerators(*(part for base in self._bases for part in (base.dataset, base.collate_fn)))
        self._state = LoaderState(loader)
        self._gate: _Gate | None = None
        self._pass: Generator[Batch, None, None] | None = None
        # The epoch for which the datasets are prepared. A validation set never is, because training may share it.
        self._selected: int | None = None
        # The number and the origin of the epoch after the current pass, once that has ended.
        self.following: tuple[int, Origin] | None = None

    @property
    def origin(self) -> Origin:
        """The value from which another process can start the current epoch."""
        return self._state.origin

    def select(self, epoch: int) -> None:
        """Prepare the datasets for an epoch."""
        if epoch != self._selected:
            self._selected = epoch
            for base in self._bases:
                seed_for(self._seed, epoch, -1)
                set_epoch(base.dataset, epoch)

    def read(self, epoch: int = 0, origin: Origin | None = None) -> Iterator[Batch]:
        """Return the batches of an epoch, and end any earlier iteration."""
        origin = origin or (0, {})
        if self.following != (epoch, origin):
            self.close()
            self._state.restore(origin)
            origin_epoch, records = origin
            if records and self._selected is not None:
                # Restoring the attributes may have undone `select`, so it must run again.
                self._selected = -1
            for earlier in range(origin_epoch, epoch):
                for _ in self._iterate(earlier, origin):
                    pass
                assert self.following is not None
                _, origin = self.following
        self._pass = self._iterate(epoch, origin)
        return self._pass

    def close(self) -> None:
        """End the iteration, with its threads and worker processes."""
        if self._pass:
            self._pass.close()
        self._remove_gate()
        self._pass = self.following = None

    def _iterate(self, epoch: int, origin: Origin) -> Generator[Batch, None, None]:
        self.following = None
        self._gate = gate = self._gate or _Gate(self._bases)
        gate.begin_pass(self._seed, epoch)
        states = global_states()
        owned_states = self._owned.states()
        with using_states(states), self._owned.using(owned_states):
            self._prepare(epoch)
        self._state.begin_pass(origin)
        batches = self._own_batches()

        @contextmanager
        def reading() -> Iterator[None]:
            with using_states(states), self._owned.using(owned_states), single_threaded(), gate.opened():
                yield

        try:
            while True:
                with self._state.watching(), reading():
                    batch = next(batches, _END)
                if batch is _END:
                    break
                yield batch
        finally:
            with reading():
                batches.close()
        next_origin = self._state.end_pass(epoch, gate.has_spent_iterators())
        self.following = epoch + 1, next_origin
        origin_epoch, _ = next_origin
        if origin_epoch > epoch:
            self._remove_gate()

    def _own_batches(self) -> Generator[Batch, None, None]:
        # As in a loop that ends with `break`, the loader is not asked for a batch beyond the limit.
        yield from islice(self._loader, self._limit)

    def _prepare(self, epoch: int) -> None:
        """Seed everything as :class:`Batches` does, which gives the samples the order of a plain ``DataLoader``."""
        if self._selected is not None:
            self.select(epoch)
        self._owned.seed_only(self._owned.states(), self._seed, epoch)
        for base in self._bases:
            pytorch.forget_workers(base)
            seed_sampler(index_sampler(base), self._sampler_generators, self._seed, epoch)
        if not self._bases:
            seed_for(self._seed, epoch)
        for layer in reversed(layers_of(self._loader)):
            if hasattr(layer, "set_epoch"):
                layer.set_epoch(epoch)

    def _remove_gate(self) -> None:
        if self._gate:
            self._gate.remove()
            self._gate = None
        for base in self._bases:
            pytorch.forget_workers(base)


class _Gate:
    """Lets other threads advance the iterators of ``DataLoader`` objects only while this one waits for a batch."""

    _all: ClassVar[list["_Gate"]] = []

    def __init__(self, bases: list[DataLoader[Any]]) -> None:
        _install_gates()
        self._bases = bases
        self._process = os.getpid()
        self._thread = threading.current_thread()
        self._condition = threading.Condition()
        self._is_open = self._is_removed = False
        self._keys: tuple[int, ...] = ()
        # The numbers of iterators that this pass has created, and of all iterators that have not ended.
        self._num_created = self._num_unspent = 0
        _Gate._all.append(self)

    @staticmethod
    def of(loader: DataLoader[Any]) -> "_Gate | None":
        """Return the gate of the iteration on whose behalf the calling thread iterates over a loader."""
        gates = [gate for gate in _Gate._all if gate._process == os.getpid()]
        for gate in gates:
            if threading.current_thread() is not gate._thread and any(loader is base for base in gate._bases):
                return gate
        return next((gate for gate in gates if gate._is_open), None)

    def begin_pass(self, *keys: int) -> None:
        self._keys = keys
        self._num_created = 0

    def has_spent_iterators(self) -> bool:
        """Return whether this pass has created iterators, and no iterator has batches left."""
        return self._num_created > 0 and not self._num_unspent

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Open the gate. Closing it waits for the batch that another thread is reading."""
        self._set_open(True)
        try:
            yield
        finally:
            self._set_open(False)

    def remove(self) -> None:
        """End the threads that reach the gate from now on."""
        _Gate._all.remove(self)
        # A loader that keeps an iterator would be part of a cycle, which delays the end of its workers.
        self._bases = []
        with self._condition:
            self._is_removed = True
            self._condition.notify_all()

    def create(self, loader: DataLoader[Any], create_iterator: Callable[[], Iterator[Batch]]) -> "_GatedIterator":
        with self._passing():
            self._num_created += 1
            self._num_unspent += 1
            # An iterator draws the seed of its workers, which must not change what the sampler draws.
            attributes = instance_dict(loader)
            generator = attributes["generator"]
            attributes["generator"] = torch.Generator().manual_seed(hash_keys((*self._keys, self._num_created)))
            try:
                return _GatedIterator(create_iterator(), self)
            finally:
                attributes["generator"] = generator

    def advance(self, iterator: "_GatedIterator") -> Batch:
        with self._passing():
            try:
                return next(iterator.inner)
            except StopIteration:
                if not iterator.is_spent:
                    self._num_unspent -= 1
                iterator.is_spent = True
                raise

    @contextmanager
    def _passing(self) -> Iterator[None]:
        with self._condition:
            if threading.current_thread() is not self._thread:
                self._condition.wait_for(lambda: self._is_open or self._is_removed)
                if self._is_removed:
                    # This ends a thread without a message.
                    raise SystemExit
            yield

    def _set_open(self, is_open: bool) -> None:
        # A thread that keeps reading would otherwise keep the lock.
        self._is_open = is_open
        with self._condition:
            self._condition.notify_all()


class _GatedIterator:
    """The iterator of a ``DataLoader``, behind a gate."""

    def __init__(self, inner: Any, gate: _Gate) -> None:
        self.inner = inner
        self.is_spent = False
        self._gate = gate

    def __iter__(self) -> "_GatedIterator":
        return self

    def __next__(self) -> Batch:
        return self._gate.advance(self)

    def __len__(self) -> int:
        return len(self.inner)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("inner"), name)


@cache
def _install_gates() -> None:
    original = pytorch.LOADER_ITERATOR.current()

    def create_iterator(loader: DataLoader[Any]) -> Any:
        gate = _Gate.of(loader)
        return gate.create(loader, partial(original, loader)) if gate else original(loader)

    pytorch.LOADER_ITERATOR.install(create_iterator)
