"""Makes Transformers and Accelerate treat Muster's rank 0 as their main process.

Both libraries see a single process without a process group, so every rank would otherwise act as the main one. In a
replica group they see its members, and need a main process in every group, so only saving and logging are restricted.
"""

import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path

from transformers import TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from muster._adapter.main_process import (
    is_first,
    leave_torchrun_mode,
    override_on_other_ranks,
    patch_partial_state,
    set_run,
    takes_part_in_saving,
    warn,
    with_lock,
)
from muster._plan import launch_plan
from muster.transformers import _internals as internals

__all__ = ["is_first", "leave_torchrun_mode", "set_run", "takes_part_in_saving", "warn"]

# A file in `output_dir` with the name of the job that writes there.
_JOB_FILE = ".muster-job"


def claim_output_dir(args: TrainingArguments) -> None:
    """Record that the files in ``output_dir`` belong to this job, for scripts that require an empty directory."""
    output_dir = args.output_dir
    if launch_plan().is_on_rank and hasattr(args, "overwrite_output_dir"):
        os.makedirs(output_dir, exist_ok=True)
        if not _is_claimed(output_dir):
            Path(output_dir, _JOB_FILE).write_text(launch_plan().job or "")


def allow_own_output_files(args: TrainingArguments) -> None:
    """Allow this job's files in ``output_dir``. Some programs fail if it has files but no checkpoint."""
    if launch_plan().job is None or not hasattr(args, "overwrite_output_dir"):
        return
    folder = args.output_dir
    # Rank 0 may write to an empty directory before this rank's script checks it.
    is_empty = not (os.path.isdir(folder) and set(os.listdir(folder)) - {_JOB_FILE})
    if is_empty or (_is_claimed(folder) and get_last_checkpoint(folder) is None):
        args.overwrite_output_dir = True


def follow_first_rank() -> None:
    """Patch ``TrainingArguments`` and ``PartialState``. This has no effect in torchrun mode or outside Muster."""
    if launch_plan().is_in_group:
        for patch in internals.OUTPUT_CONDITIONS:
            patch.wrap(_only_in_first_group)
        return
    for patch in internals.PROCESS_INDICES:
        patch.wrap(override_on_other_ranks, value=1)
    internals.MAIN_PROCESS_FIRST.wrap(with_lock)
    patch_partial_state()
    if hasattr(TrainingArguments, "overwrite_output_dir"):
        internals.POST_INIT.wrap(_allowing_own_files)


def _only_in_first_group(original: property) -> property:
    return property(lambda self: original.__get__(self) and takes_part_in_saving())


def _allowing_own_files(original: Callable[[TrainingArguments], None]) -> Callable[[TrainingArguments], None]:
    @wraps(original)
    def post_init(args: TrainingArguments) -> None:
        original(args)
        allow_own_output_files(args)

    return post_init


def _is_claimed(output_dir: str) -> bool:
    file = Path(output_dir, _JOB_FILE)
    return file.is_file() and file.read_text() == launch_plan().job
