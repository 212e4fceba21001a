"""Tells the rank that its program is skipping used data, so that the job does not take the wait for a hang."""

import os
from collections.abc import Callable

from muster._types import JsonObject

_send: Callable[[JsonObject], None] | None = None
_process = 0


def connect(send: Callable[[JsonObject], None]) -> None:
    """Send the reports of this process through a function. They match the rank's Rust struct ``Skipping``."""
    global _send, _process
    _send = send
    _process = os.getpid()


def report_skipping(num_skipped: int, num_to_skip: int) -> None:
    """Report progress, in steps. Does nothing without a rank."""
    if _send and os.getpid() == _process:
        _send({"num_skipped": num_skipped, "num_to_skip": num_to_skip})
