"""The training API. Importing this module imports PyTorch, and prepares the process for reproducible training."""

import os
import runpy

from muster._data.stream import Stream
from muster._host.console import separate_log_from_progress_bars
from muster._host.launcher import sandbox_folder
from muster._host.local_rank import hide_local_rank_from_accelerate
from muster._host.signals import install_handlers
from muster._loop.step import Step
from muster._random import seed_if_unseeded
from muster._replay.session import REPLAY
from muster._run import Run

__all__ = ["Run", "Step", "Stream"]

# cuBLAS reads this once, at initialization. Without it, some reductions are nondeterministic.
os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
if _sandbox := sandbox_folder():
    # Python has already run this file at startup, unless the command replaces or ignores PYTHONPATH.
    runpy.run_path(os.path.join(_sandbox, "site-packages", "sitecustomize.py"))
if REPLAY:
    REPLAY.prepare_process()
seed_if_unseeded()
install_handlers()
separate_log_from_progress_bars()
hide_local_rank_from_accelerate()
