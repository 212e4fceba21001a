"""The part of a sandbox that runs in each Python process.

- ``view``: a copy-on-write view of the files that the kernel's overlays do not cover.
- ``files``: makes Python's file functions, and common native ones, use that view.
- ``services``: turns off uploads to the Hugging Face Hub, and experiment trackers.
"""

import json
import os

from . import files, services
from .view import View


def install(folder: str) -> None:
    """Applies the patches for the sandbox in ``folder``."""
    with open(os.path.join(folder, "plan.json"), "rb") as file:
        plan = json.load(file)
    changes = os.path.join(folder, "changes")
    files.redirect(View(changes, plan["writable"]))
    services.disconnect(changes)
