"""The training API. Importing this module imports PyTorch, and prepares the process for reproducible training."""

import os

# Without PyTorch, the error must name it, and not one of its dependencies.
import torch  # noqa: F401

from muster._data.stream import Stream
from muster._host import startup
from muster._host.console import separate_log_from_progress_bars
from muster._host.drawn_seeds import SEED_WATCH
from muster._host.local_rank import hide_local_rank_from_accelerate
from muster._host.relaunch import watch_for_stock_trainer
from muster._host.seeds import seed_unseeded_generators
from muster._host.signals import install_handlers, is_program_of_rank
from muster._loop.step import Step
from muster._replay.session import REPLAY
from muster._run import Run
from muster._trackers import continue_runs

__all__ = ["Run", "Step", "Stream"]

# cuBLAS reads this once, at initialization. Without it, some reductions are nondeterministic.
os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
startup.load()
if REPLAY:
    REPLAY.prepare_process()
if is_program_of_rank():
    startup.record_exit("starting")
    watch_for_stock_trainer()
continue_runs()
SEED_WATCH.start(unseeded=seed_unseeded_generators())
install_handlers()
separate_log_from_progress_bars()
hide_local_rank_from_accelerate()
