"""Tells how this process was started, and detects a loop that every process of a torchrun launch would run alone.

``muster run`` can recover from that mistake: it restarts the program with ``--shards``.
"""

import json
import os
import time
from typing import Any

import torch

from muster._types import JsonObject

# The maximum time to wait for `muster run` to restart the program. It does so only after a rank on the first node has
# written the report file.
_RELAUNCH_TIMEOUT_S = 3600


def is_on_rank() -> bool:
    """Return whether a Muster rank started this process as a ``muster.Run`` program."""
    return "MUSTER_PROGRAM" in os.environ


def is_in_group() -> bool:
    """Return whether this process is a member of a replica group."""
    return "MUSTER_GROUP" in os.environ


def group_setting(name: str) -> Any:
    """Return a setting with which a member of a replica group was started, or None if there is none yet."""
    return json.loads(os.environ.get("MUSTER_GROUP", "{}")).get(name)


def starts_as_first_rank() -> bool:
    """Return whether this process was started as rank 0, or without Muster. ``Run.is_first`` follows later changes."""
    return os.environ.get("MUSTER_IS_FIRST") != "0"


def is_branch_start(step: int) -> bool:
    """Return whether the job's last rewind or fork started from the state after ``step``."""
    return os.environ.get("MUSTER_BRANCH_STEP") == str(step)


def submission_id() -> str | None:
    """Return a value that is unique to each ``muster run`` or ``muster submit``."""
    return os.environ.get("MUSTER_SUBMISSION")


def check_plan() -> str | None:
    """Return the plan for this run if ``muster check`` has started it."""
    return os.environ.get("MUSTER_CHECK")


def diff_plan() -> str | None:
    """Return the steps to record if ``muster diff`` is replaying this program."""
    return os.environ.get("MUSTER_DIFF_PLAN")


def bench_plan() -> JsonObject:
    """Return the plan for this run if ``muster bench`` has started it, and otherwise an empty one."""
    return json.loads(os.environ.get("MUSTER_BENCH_PLAN") or "{}")


def is_trial() -> bool:
    """Return whether this is a run of ``muster check`` or ``muster bench``, which must start from the first step."""
    return bool(check_plan() or bench_plan())


def sandbox_folder() -> str | None:
    """Return the sandbox's folder if ``muster check``, ``bench``, ``replay`` or ``diff`` runs this program."""
    return os.environ.get("MUSTER_SANDBOX")


def has_process_group() -> bool:
    """Return whether the program has called ``init_process_group``."""
    return torch.distributed.is_available() and torch.distributed.is_initialized()


def is_relaunch_expected() -> bool:
    """Return whether ``muster run`` will start this program again, once it has learned the number of shards."""
    if is_on_rank() or not os.environ.get("MUSTER_SHARDS_FILE"):
        return False
    # A program with a process group cannot start without torchrun's variables, so it trains in this process.
    return _world_size() > 1 or not has_process_group()


def require_ranks(num_shards: int, is_default: bool = False) -> None:
    """Ensure that this process is not one of several that would each run the whole loop.

    Returns in a plain single process. Under ``muster run`` without ``--shards``, asks the launcher to start the program
    again with ``num_shards``, and does not return. Under any other launcher of several processes, exits with advice.
    ``is_default`` means that the user has not chosen the number.
    """
    if is_relaunch_expected():
        _request_relaunch(os.environ["MUSTER_SHARDS_FILE"], num_shards, is_default)
    world_size = _world_size()
    if world_size <= 1:
        return
    if "MUSTER_RANK_JOB" in os.environ:
        advice = f"set train.logical_shards = {num_shards} in the job file, or submit with --shards {num_shards}"
    else:
        advice = "start the program with `muster run` instead of torchrun, or unset WORLD_SIZE for a single process"
    if has_process_group():
        advice += ", and remove init_process_group and DistributedDataParallel"
    raise SystemExit(f"each of the {world_size} processes (WORLD_SIZE) would train its muster.Run alone; {advice}")


def _world_size() -> int:
    text = os.environ.get("WORLD_SIZE", "")
    return int(text) if text.isdecimal() else 1


def _request_relaunch(report: str, num_shards: int, is_default: bool) -> None:
    """Write the report that `muster run` polls for, and wait to be killed."""
    reason = "no rank on the first node called run.steps"
    partial = f"{report}.{os.environ.get('RANK', '')}"
    try:
        with open(partial, "w") as file:
            fields = {"num_shards": num_shards, "is_default": is_default, "has_process_group": has_process_group()}
            json.dump(fields, file)
        os.replace(partial, report)
    except OSError as error:
        # The directory exists only on the first node, whose ranks write the same report.
        reason = str(error)
    time.sleep(_RELAUNCH_TIMEOUT_S)
    raise SystemExit(f"muster run did not learn the number of shards ({reason}); pass --shards {num_shards}")
