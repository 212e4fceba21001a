"""Prepares a Python process that a rank has started, whether or not it has the ``muster`` package.

- ``adapt`` connects the frameworks to the ``muster`` package for ``--adapt``, or suggests that option.
- ``launchers`` makes a torchrun inside an adapted program start one process.
- ``exits`` records how the training process ends.
- ``gpus`` keeps a program that sets ``CUDA_VISIBLE_DEVICES`` on its assigned GPUs.
- ``output`` keeps ``print`` from failing on a full disk.
- ``prompts`` makes ``input()`` and ``breakpoint()`` work in a local run.
- ``imports`` delays a change to a module until the program imports it.

Every Python that the program starts loads this package, so it avoids slow imports and recent syntax.
"""

import os

from . import adapt, exits, gpus, output, prompts
from .imports import when_imported

__all__ = ["exits", "prepare_process", "prompts", "seed_generators", "when_imported"]

# Set for the children of a process with PyTorch, which must not all draw the same random numbers. A launcher has none.
_CHILD_VARIABLE = "MUSTER_PROGRAM_SEEDED"


def prepare_process() -> None:
    """Runs once in each process."""
    exits.note_outermost_python()
    output.install()
    prompts.install()
    gpus.install()
    adapt.install()


def seed_generators() -> None:
    """Makes the ranks of a ``muster.Run`` prepare the same data, even if the script sets no seed."""
    if "MUSTER_PROGRAM_SEED" in os.environ and _CHILD_VARIABLE not in os.environ:
        when_imported("torch", lambda _: os.environ.setdefault(_CHILD_VARIABLE, "1"))
        for name in ("random", "numpy.random"):
            when_imported(name, lambda module: module.seed(0))
