"""Tells how this process was started, and detects a loop that every process of a torchrun launch would run alone.

``muster run`` predicts from a program's code whether it is a torchrun script. If the program finds that this was wrong,
it asks to be started again.
"""

import json
import logging
import os
import sys
import time
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import torch

from muster._internals import frames
from muster._types import JsonObject

# The maximum time to wait for `muster run` to restart the program. It does so only after a rank on the first node has
# written the report file.
_RELAUNCH_TIMEOUT_S = 3600

# The frameworks whose own trainers become distributed if they find torchrun's variables.
_DISTRIBUTED_FRAMEWORKS = ("accelerate", "deepspeed", "ignite", "lightning", "lightning_fabric", "pytorch_lightning")

_stock_trainer_hooks: list["torch.utils.hooks.RemovableHandle"] = []


def is_on_rank() -> bool:
    """Return whether a Muster rank started this process as a ``muster.Run`` program."""
    return "MUSTER_PROGRAM" in os.environ


def is_in_group() -> bool:
    """Return whether this process is a member of a replica group."""
    return "MUSTER_GROUP" in os.environ


def group_setting(name: str) -> Any:
    """Return a setting with which a member of a replica group was started, or None if there is none yet."""
    return json.loads(os.environ.get("MUSTER_GROUP", "{}")).get(name)


def adapted_replicas() -> int | None:
    """With ``--adapt``, return the number of processes or replica groups whose global batch the job has."""
    text = os.environ.get("MUSTER_PROGRAM_ADAPT")
    return int(text) if text else None


def job_determinism() -> bool | None:
    """Return the job's ``train.deterministic``, if it is set."""
    text = os.environ.get("MUSTER_PROGRAM_DETERMINISTIC")
    return text == "1" if text else None


def has_master_weights() -> bool:
    """Return whether half-precision parameters get float32 master weights in this job."""
    return os.environ.get("MUSTER_PROGRAM_MASTER_WEIGHTS") != "0"


def starts_as_first_rank() -> bool:
    """Return whether this process was started as rank 0, or without Muster. ``Run.is_first`` follows later changes."""
    return os.environ.get("MUSTER_IS_FIRST") != "0"


def max_ranks() -> int:
    """Return the number of ranks that the user has asked for, if the job's number of shards is not decided yet."""
    return int(os.environ.get("MUSTER_PROGRAM_MAX_RANKS") or _world_size())


def state_folder() -> Path:
    """Return the user's state directory on this machine."""
    base = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(os.environ.get("MUSTER_STATE") or Path(base, "muster")).absolute()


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

    Returns in a plain single process. In a torchrun script of ``muster run``, asks the launcher to start the program
    again with ``num_shards``, and does not return. Under any other launcher of several processes, exits with advice.
    ``is_default`` means that the user has not chosen the number.
    """
    if is_relaunch_expected():
        report = {"num_shards": num_shards, "is_default": is_default, "has_process_group": has_process_group()}
        _request_relaunch(report, advice=f"pass --shards {num_shards}")
    world_size = _world_size()
    if world_size <= 1:
        if "MUSTER_IS_FIRST" in os.environ:
            _warn_about_unmanaged_state(num_shards)
        return
    if "MUSTER_RANK_JOB" in os.environ:
        advice = f"set train.logical_shards = {num_shards} in the job file, or submit with --shards {num_shards}"
    else:
        advice = "start the program with `muster run` instead of torchrun, or unset WORLD_SIZE for a single process"
    if has_process_group():
        advice += ", and remove init_process_group and DistributedDataParallel"
    raise SystemExit(f"each of the {world_size} processes (WORLD_SIZE) would train its muster.Run alone; {advice}")


def watch_for_stock_trainer() -> None:
    """Have the program started as a torchrun script if a framework trains before it has created a run.

    Each rank would otherwise train a model of its own.
    """
    register = getattr(sys.modules["torch.optim.optimizer"], "register_optimizer_step_pre_hook", None)
    has_several_ranks = int(os.environ.get("MUSTER_PROGRAM_MAX_RANKS") or 1) > 1
    if register and is_on_rank() and (has_several_ranks or adapted_replicas()):
        _stock_trainer_hooks.append(register(_on_update_without_run))


def expect_run() -> None:
    """End :func:`watch_for_stock_trainer`, because the program is creating its run."""
    while _stock_trainer_hooks:
        _stock_trainer_hooks.pop().remove()


def _on_update_without_run(*_: object) -> None:
    callers = frames.calling_packages()
    if framework := next((name for name in _DISTRIBUTED_FRAMEWORKS if name in callers), None):
        if adapted_replicas():
            raise SystemExit(
                f"--adapt does not support a training loop with {framework}, only trainers; run it without --adapt, or"
                " see docs/guides/adapt.md for the adapters of loops"
            )
        reason = f"the program imports Muster, but trains with the original classes of {framework}"
        if "MUSTER_SHARDS_FILE" not in os.environ:
            raise SystemExit(f"{reason}; submit it with --torchrun")
        _request_relaunch({"reason": reason}, advice="pass --torchrun")


@cache
def _warn_about_unmanaged_state(num_shards: int) -> None:
    logging.getLogger("muster").warning(
        "warning: this job runs as a torchrun script, so Muster does not save the state of its muster.Run; remove any"
        f" init_process_group, and pass --shards {num_shards} or set train.auto_shards = true"
    )


def _world_size() -> int:
    text = os.environ.get("WORLD_SIZE", "")
    return int(text) if text.isdecimal() else 1


def _request_relaunch(report: JsonObject, *, advice: str) -> NoReturn:
    """Write the report that `muster run` polls for, and wait to be killed."""
    path = os.environ["MUSTER_SHARDS_FILE"]
    reason = "no rank on the first node has asked for it"
    partial = f"{path}.{os.environ.get('MUSTER_RANK_PROCESS', '')}"
    try:
        with open(partial, "w") as file:
            json.dump(report, file)
        os.replace(partial, path)
    except OSError as error:
        # The directory exists only on the first node, whose ranks write the same report.
        reason = str(error)
    time.sleep(_RELAUNCH_TIMEOUT_S)
    raise SystemExit(f"muster run did not start the program again ({reason}); {advice}")
