"""Prepares a Python process that a rank has started, whether or not it has the ``muster`` package.

- ``exits`` records how the training process ends.
- ``prompts`` makes ``input()`` and ``breakpoint()`` work in a local run.
- ``imports`` delays a change to a module until the program imports it.

Every Python that the program starts loads this package, so it avoids slow imports and recent syntax.
"""

import os

from . import exits, prompts
from .imports import when_imported

__all__ = ["exits", "prepare_process", "prompts", "when_imported"]

# Set for the children of the program's own process, which must not all draw the same random numbers.
_CHILD_VARIABLE = "MUSTER_PROGRAM_SEEDED"


def prepare_process(is_before_script: bool) -> None:
    """Runs once in each process."""
    prompts.install()
    if is_before_script and "MUSTER_PROGRAM_SEED" in os.environ and _CHILD_VARIABLE not in os.environ:
        # The ranks of a `muster.Run` must prepare the same data, even if the script sets no seed.
        os.environ[_CHILD_VARIABLE] = "1"
        for name in ("random", "numpy.random"):
            when_imported(name, lambda module: module.seed(0))
