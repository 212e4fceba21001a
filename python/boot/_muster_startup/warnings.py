"""A copy of ``muster._warnings.warn``, because this package cannot import that one."""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    Kind = Literal["speed", "rounding", "unknowable", "accepted", "service"]


def warn(message: str, *, kind: "Kind") -> None:
    """Prints a warning in this process. ``kind`` declares why the program may continue."""
    print(f"warning: {message}", file=sys.stderr, flush=True)
