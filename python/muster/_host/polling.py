"""The pauses of a wait that polls a shared file system or a key-value store. The boot package links to this file.

Each poll is a request to a server, and all ranks of a job may wait at once. The Rust module ``polling`` has the same
rule.
"""

import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

_MAX_PAUSE_S = 0.5
# A pause prolongs a wait by at most this fraction, or by the shortest pause.
_FRACTION_OF_WAIT = 0.05


def backing_off(shortest_s: float) -> "Iterator[float]":
    """Yield the pauses of one wait, in seconds. They grow with the time since the first one."""
    start = time.monotonic()
    while True:
        yield max(shortest_s, min(_MAX_PAUSE_S, (time.monotonic() - start) * _FRACTION_OF_WAIT))
