"""Calls the package ``_muster_startup``, which a rank loads into every Python process of its program.

Its source is in ``worker/embedded/python/startup``. Under plain ``python``, these functions do nothing.
"""

import os
import runpy
import sys
from collections.abc import Callable
from types import ModuleType

_PACKAGE = "_muster_startup"


def load() -> None:
    """Load the package if the command has replaced or ignored PYTHONPATH."""
    path = os.environ.get("MUSTER_PROGRAM_STARTUP", "")
    if _PACKAGE not in sys.modules and os.path.isfile(path):
        runpy.run_path(path, run_name=__name__)


def record_exit(role: str) -> None:
    """Have the rank use the exit status of this process, and not that of a shell or launcher around it."""
    if package := sys.modules.get(_PACKAGE):
        package.exits.record_as(role)


def follow_run(step: int, *, is_first: bool) -> None:
    """Give standard input to whichever process is the first rank."""
    if package := sys.modules.get(_PACKAGE):
        package.prompts.follow_run(step, is_first)


def when_imported(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Call ``callback`` with a module, now or at the end of its import."""
    if package := sys.modules.get(_PACKAGE):
        package.when_imported(name, callback)
