"""The folder in which Muster keeps the user's local jobs."""

import os
from pathlib import Path


def state_folder() -> Path:
    """Return the user's state directory on this machine."""
    base = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(os.environ.get("MUSTER_STATE") or Path(base, "muster")).absolute()
