"""Keeps the variables around the epoch loop through restarts, although a process may repeat a part of an epoch."""

from collections.abc import Iterator
from contextlib import contextmanager

from muster._checks.variables import plan_recovery
from muster._loop.variables import LoopVariables
from muster._state.variables import Entry, end_of


class EpochVariables(LoopVariables):
    """The code before an epoch's batches belongs to its first step, and the code after them to its last."""

    # The entries after the last batch of an epoch, until its last step is complete.
    _before_epoch_end: dict[str, Entry] | None = None
    # The entries that undo the code after those batches, if the last step has run that code in this process.
    _undo: dict[str, Entry] | None = None

    def end_batches(self, step: int) -> None:
        """Record that the script leaves its loop over the batches. ``step`` counts the current update."""
        self._changes.record(end_of(step), is_inner=False, is_full=True)
        self._before_epoch_end = self._changes.entries.copy()

    def end_step(self, step: int) -> None:
        super().end_step(step)
        before = self._before_epoch_end
        self._before_epoch_end = self._undo = None
        if before is not None:
            changed = {name: entry for name, entry in self._changes.entries.items() if entry != before.get(name)}
            self._undo = {name: before.get(name) or entry.before_first_change() for name, entry in changed.items()}

    def leave_phase(self, step: int) -> None:
        """Keep the variables until :meth:`close`, because the end of the last epoch may be repeated."""
        self._take_over(now=end_of(step))

    def close(self) -> None:
        """Release the script's frames."""
        self._watch([], phase=0, parts=set())

    def revert(self) -> None:
        """Discard the changes since the last step."""
        self._assign_all({})

    def revert_to_last_batch(self) -> None:
        """Also undo the code after the epoch's batches, if that is possible."""
        self._assign_all(self._undo or {})

    @contextmanager
    def replaying(self) -> Iterator[None]:
        """Enclose a repeated epoch. The changes at its end count only if they were undone first."""
        try:
            yield
        finally:
            if self._undo is None:
                self.revert()

    def _assign_all(self, replacements: dict[str, Entry]) -> None:
        entries = self._changes.entries
        names = plan_recovery(entries).restored
        for name in names:
            if (entry := replacements.get(name, entries[name])).value:
                self._assign(entry)
        if names:
            self._changes.watch.accept()
