"""Copies of buffers, which cost nothing while a large buffer stays constant."""

import weakref
from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor

from muster._internals import pytorch
from muster._tensors.memory import as_integers

# A smaller buffer is copied and compared in less time than it takes to watch it.
MIN_LARGE_SIZE = 1 << 14

# The number of steps in which a process measures whether a buffer changes without a sign.
_NUM_MEASURED_STEPS = 4
# Compiled code and extensions take write access to a tensor even if they only read it. The mark is given up after this
# many consecutive steps in which it was lost without a change.
_MAX_FALSE_ALARMS = 4


class LargeBuffer:
    """A buffer and a copy of it, which is replaced only after a change.

    There are two signs of a change. The version counter misses writes through ``.data`` and those of batch
    normalization. PyTorch's copy-on-write mark shows those too. Memory from NumPy or a file cannot have the mark, so
    such a buffer uses a clone from the end of the measured steps until it changes. Without the mark, a buffer that has
    ever changed is always compared.
    """

    def __init__(self, name: str, buffer: Tensor, has_own_storage: bool) -> None:
        self._name = name
        self._buffer = buffer
        self._copy = buffer.detach().clone()
        # The initial save ends step 0.
        self._step = 0
        self._has_changed = False
        # The mark belongs to the storage, so setting it for one buffer would hide a write to another.
        self._uses_mark = has_own_storage
        # The recent steps in which the mark was lost without a change.
        self._false_alarms: set[int] = set()
        # The buffer's own memory, while it uses a clone.
        self._original: Tensor | None = None
        self._watch()
        _WATCHED[id(buffer)] = self

    def copy(self) -> Tensor:
        """Return the current values. The result is never modified, and is the same object until they change."""
        previous = self._copy
        has_new_version = self._signature() != self._last_signature
        if has_new_version and self._has_changed:
            # On a device, a comparison would wait.
            self._copy = self._buffer.detach().clone()
        elif has_new_version:
            self._take_change()
        elif self._uses_mark and not pytorch.is_unwritten(self._buffer):
            if not self._take_change():
                self._count_false_alarm()
        elif self._step <= _NUM_MEASURED_STEPS or (self._has_changed and not self._uses_mark):
            # There is no sign of a change, so the mark cannot be trusted if the values differ.
            if self._take_change():
                self._uses_mark = False
        else:
            return self._copy
        if self._has_changed and self._original is not None:
            self._require_unchanged(self._original, previous)
            self._buffer.data = self._original.copy_(self._copy)
            self._original = None
            self._uses_mark = False
        self._watch()
        return self._copy

    def restore(self, copy: Tensor) -> None:
        """Return to a result of :meth:`copy`."""
        if self.copy() is not copy:
            self._buffer.detach().copy_(copy)
            self._copy = copy
            self._watch()

    def end_step(self, is_full: bool) -> None:
        """With ``is_full``, raise an error if an earlier change has been missed."""
        copy = self.copy()
        if is_full and self._step > _NUM_MEASURED_STEPS:
            self._require_unchanged(self._buffer, copy)
            if self._original is not None:
                self._require_unchanged(self._original, copy)
        if self._step == _NUM_MEASURED_STEPS and not self._has_changed and pytorch.has_foreign_memory(self._buffer):
            self._original = self._buffer.data
            self._buffer.data = self._original.clone()
            self._uses_mark = True
            self._watch()
        self._step += 1

    def _require_unchanged(self, values: Tensor, copy: Tensor) -> None:
        if not _are_equal(values, copy):
            raise RuntimeError(
                f"the buffer {self._name} was constant, but has changed through .data, NumPy or native code, so Muster"
                " has missed the change in an earlier step; change the tensor itself under torch.no_grad() instead, and"
                " start over with --fresh"
            )

    def _take_change(self) -> bool:
        """Compare the buffer with its copy. Returns whether it has changed."""
        if _are_equal(self._buffer, self._copy):
            return False
        self._copy = self._buffer.detach().clone()
        self._has_changed = True
        return True

    def _count_false_alarm(self) -> None:
        recent = {step for step in self._false_alarms if step > self._step - _MAX_FALSE_ALARMS}
        self._false_alarms = recent | {self._step}
        self._uses_mark = len(self._false_alarms) < _MAX_FALSE_ALARMS

    def _watch(self) -> None:
        self._uses_mark = self._uses_mark and pytorch.mark_unwritten(self._buffer)
        self._last_signature = self._signature()

    def _signature(self) -> tuple[int, int]:
        """Return the version counter and the address. With the mark, the address is 0: reading it counts as a write."""
        return pytorch.tensor_version(self._buffer), 0 if self._uses_mark else self._buffer.data_ptr()


_WATCHED: "weakref.WeakValueDictionary[int, LargeBuffer]" = weakref.WeakValueDictionary()


def _are_equal(values: Tensor, copy: Tensor) -> bool:
    return torch.equal(as_integers(values), as_integers(copy.to(values.device)))


def is_large(buffer: Tensor) -> bool:
    """Return whether a dense buffer can and should be a :class:`LargeBuffer`."""
    is_plain = type(buffer) is Tensor and not (buffer.is_inference() or buffer.is_meta or buffer.is_quantized)
    return is_plain and buffer.numel() >= MIN_LARGE_SIZE


def watch_large(named: Sequence[tuple[str, Tensor]]) -> dict[int, LargeBuffer]:
    """Return the large ones of some buffers, by their index."""
    storages = {
        index: buffer.data_ptr() - buffer.storage_offset() * buffer.element_size()
        for index, (_, buffer) in enumerate(named)
        if is_large(buffer)
    }
    num_users = Counter(storages.values())
    return {index: LargeBuffer(*named[index], num_users[storage] == 1) for index, storage in storages.items()}


def copy_buffer(buffer: Tensor) -> Tensor:
    """Return the current values of any dense buffer. They must not be modified."""
    large = _WATCHED.get(id(buffer))
    return large.copy() if large else buffer.detach().clone()


def restore_buffer(buffer: Tensor, copy: Tensor) -> None:
    """Return to a result of :func:`copy_buffer`."""
    if large := _WATCHED.get(id(buffer)):
        large.restore(copy)
    else:
        buffer.detach().copy_(copy)
