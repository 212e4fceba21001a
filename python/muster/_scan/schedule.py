"""Decides in which steps values are compared in full."""

_NUM_FIRST_STEPS = 4
_MAX_INTERVAL = 1024


def is_due(count: int) -> bool:
    """Return whether to compare on occasion number ``count``: 1 to 4, then 8, 16 and so on, and every 1024."""
    return count <= _NUM_FIRST_STEPS or count.bit_count() == 1 or count % _MAX_INTERVAL == 0


class ScanSchedule:
    """Counts the steps of this process. After a restart, the code may be another, so the count starts over."""

    def __init__(self) -> None:
        self._num_steps = 0
        # Whether the scans in the rest of the current step are full ones.
        self.is_full = False

    def begin_step(self) -> None:
        self._num_steps += 1
        self.is_full = is_due(self._num_steps)

    def require_full(self) -> None:
        """Compare everything at the end of the current step, because a checkpoint follows it."""
        self.is_full = True
