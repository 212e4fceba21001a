"""Waits for gloo's transfers in a thread that can be abandoned.

If a connection closes in the middle of a transfer, gloo never wakes the thread that waits for that transfer.
"""

import queue
import threading
from collections.abc import Callable


class Waiter:
    """Runs blocking calls for one thread at a time, until it is closed."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._outcomes: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        threading.Thread(target=self._serve, name="muster-gloo", daemon=True).start()

    def run(self, wait: Callable[[], None]) -> None:
        """Return when ``wait`` has, or raise ``RuntimeError``. Do not call this again after an error."""
        self._calls.put(wait)
        if (error := self._outcomes.get()) is not None:
            raise RuntimeError(error)

    def close(self) -> None:
        """End the current or the next call. Close gloo's connections first, so that it writes to no more tensors."""
        self._outcomes.put("it was aborted")
        self._calls.put(None)

    def _serve(self) -> None:
        while (wait := self._calls.get()) is not None:
            outcome = None
            try:
                wait()
            except Exception as error:
                outcome = str(error)
            # The call refers to tensors, which must not stay alive until the next one.
            del wait
            self._outcomes.put(outcome)
