"""Compares the number of processes that an adapted program asks for with the number that its job imitates."""

from muster._plan import launch_plan
from muster._warnings import warn


def check_process_count(source: str, num_requested: int, num_replicas: int, group_size: int) -> None:
    """Refuse a new job whose default shards would change the global batch. ``source`` names the program's setting."""
    plan = launch_plan()
    num_processes = num_replicas * group_size
    if num_requested == num_processes:
        return
    problem = f"{source} is {num_requested}, but the job has the global batch of {num_processes}"
    options = f"--shards {num_requested // group_size}"
    if num_requested % group_size:
        options = f"--shards 1 --group-size {num_requested}"
    if num_requested < num_processes:
        options += f" --nproc {num_requested}"
    advice = f"to match that setting, start over with --fresh {options}"
    # A script for one device is scaled by --nproc, like one that names no number.
    if num_requested > 1 and not (plan.has_explicit_shards or plan.has_checkpoint):
        # A library could catch an ordinary exception.
        raise SystemExit(f"error: {problem}; {advice}, or pass --shards {num_replicas} to keep the job's batch")
    if plan.is_first:
        warn(f"{problem} (--shards {num_replicas}); {advice}", kind="accepted")
