"""The interface through which the Transformers adapter supports a fine-tuning tool's own trainer."""

from collections.abc import Iterator
from typing import Any

from muster._adapter.replacements import Replacement


class Profile:
    """The behaviour that a tool adds to ``transformers.Trainer``. This base class adds nothing."""

    def unsupported_options(self, trainer: Any) -> Iterator[str]:
        """Yield the names of the options that prevent training."""
        return iter(())

    def can_skip(self, replacement: Replacement) -> bool:
        """Return whether one of the tool's methods acts like the stock one with all supported options."""
        return False

    def is_tracker(self, callback: object) -> bool:
        """Return whether a callback only reports, so that it runs only on rank 0."""
        return False

    def is_process_metric(self, name: str) -> bool:
        """Return whether a log key describes one process, such as its memory."""
        return False

    def edits_checkpoints(self, trainer: Any) -> bool:
        """Return whether ``on_save`` converts a checkpoint's files, which works only once."""
        return False

    def settings(self, trainer: Any) -> dict[str, Any]:
        """Return the tool's settings that affect the results."""
        return {}

    def take_counts(self, trainer: Any) -> dict[str, int]:
        """Remove and return what the trainer has counted in one micro-batch."""
        return {}

    def totals(self, trainer: Any) -> dict[str, int]:
        """Return the totals of :meth:`take_counts` over all completed steps, with a key for each count."""
        return {}

    def set_totals(self, trainer: Any, totals: dict[str, int]) -> None:
        """Replace the values of :meth:`totals`."""
