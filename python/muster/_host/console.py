"""Keeps Muster's output apart from a program's own progress display."""

import logging
import sys
from contextlib import suppress
from typing import Any

from muster._internals import others
from muster._plan import launch_plan


def print_line(text: str) -> None:
    """Print a message to standard error, on a line of its own."""
    _clear_progress_bars()
    print(text, file=sys.stderr, flush=True)


def separate_log_from_progress_bars() -> None:
    """Start each message of the ``muster`` logger on an empty line, whichever handler prints it."""

    def clear(record: logging.LogRecord) -> bool:
        _clear_progress_bars()
        return True

    logging.getLogger("muster").addFilter(clear)


def has_progress_bar() -> bool:
    """Return whether a tqdm bar is being displayed."""
    return bool(_progress_bars())


def claim_progress_display(shows_validation: bool = False) -> None:
    """Tell ``muster run`` that this program shows its own progress, so that it prints no progress lines."""
    if path := launch_plan().progress_file:
        with suppress(OSError), open(path, "a") as file:
            file.write("validation\n" if shows_validation else "")


def _clear_progress_bars() -> None:
    """Erase the bars. Each one is drawn again at its next update."""
    for bar in _progress_bars():
        bar.clear()


def _progress_bars() -> list[Any]:
    return [bar for bar in others.progress_bars() if not getattr(bar, "disable", True)]
