"""Detects a program that was started as the wrong kind, such as a loop that each torchrun process would run alone.

Muster guesses from a program's code whether it is a torchrun script. If the program finds that this was wrong, it asks
to be started again.
"""

import json
import os
import sys
import time
from functools import cache
from typing import NoReturn

import torch

from muster._internals import frames
from muster._origin import FRAMEWORK, FRAMEWORKS, of_module
from muster._plan import launch_plan
from muster._types import JsonObject
from muster._warnings import refusal_error, warn

# The maximum time to wait for the restart. A local run reads only the reports of the ranks on its first node.
_RELAUNCH_TIMEOUT_S = 3600

_stock_trainer_hooks: list["torch.utils.hooks.RemovableHandle"] = []


def has_process_group() -> bool:
    """Return whether the program has called ``init_process_group``."""
    return torch.distributed.is_available() and torch.distributed.is_initialized()


def is_relaunch_expected() -> bool:
    """Return whether Muster will start this program again, once it has learned the number of shards."""
    if launch_plan().is_on_rank or not launch_plan().relaunch_file:
        return False
    # A program with a process group cannot start without torchrun's variables, so it trains in this process.
    return torchrun_world_size() > 1 or not has_process_group()


def num_requested_ranks() -> int:
    """Return the number of ranks that the command asks for, while the program may choose its shards."""
    plan = launch_plan()
    # `muster check` begins with one rank, but needs work for those of its later runs.
    return json.loads(plan.check or "{}").get("default_shards") or plan.max_ranks or torchrun_world_size()


def default_shards() -> int:
    """Return the number of shards of a ``muster.Run`` that names none. A job records it when it is submitted."""
    plan = launch_plan()
    return num_requested_ranks() if plan.check or not plan.default_shards else plan.default_shards


def require_ranks(num_shards: int | None, is_default: bool = False) -> None:
    """Ensure that this process is not one of several that would each run the whole loop.

    Returns in a plain single process. In a program that Muster has taken for a torchrun script, asks to be started
    again with ``num_shards``, and does not return. Under any other launcher of several processes, exits with advice.
    ``is_default`` means that an adapter has chosen the number. Without a number, the job's default applies.
    """
    world_size = torchrun_world_size()
    advised = num_shards or world_size
    if is_relaunch_expected():
        report = {"num_shards": num_shards, "is_default": is_default, "has_process_group": has_process_group()}
        _request_relaunch(report, advice=f"pass --shards {advised}")
    if world_size <= 1:
        if launch_plan().job is not None:
            _warn_about_unmanaged_state(advised)
        return
    if launch_plan().job is not None:
        advice = f"set train.logical_shards = {advised} in the job file, or submit with --shards {advised}"
    else:
        advice = "start the program with `muster run` instead of torchrun, or unset WORLD_SIZE for a single process"
    if has_process_group():
        advice += (
            ", and remove init_process_group and DistributedDataParallel. To keep collectives in the loop, use"
            f" `muster run --group-size {world_size}`, and pass data_mesh to muster.Run"
        )
    raise SystemExit(f"each of the {world_size} processes (WORLD_SIZE) would train its muster.Run alone; {advice}")


def second_loop_error() -> BaseException:
    """Return the error for a program that starts a second run, although a job has one training state."""
    if is_hydra_multirun():
        return SystemExit(
            "error: Hydra's --multirun trains several settings in one process, but a job holds one; remove that option,"
            " and start a job for each: for lr in 0.1 0.01; do muster run --name lr-$lr train.py lr=$lr; done"
        )
    return RuntimeError(
        "a program on a rank can have only one training loop: pass all models to one muster.Run, or start a job with"
        " its own --name for each fold or setting"
    )


def second_call_error(method: str, handover: str) -> BaseException:
    """Return the error for a trainer that trains again. ``handover`` names the way to pass its weights on."""
    if is_hydra_multirun():
        return second_loop_error()
    return refusal_error(
        f"{method} can be called only once under `muster run`. The job keeps the weights of the first call, which"
        f" `muster export {launch_plan().job} weights.safetensors` writes. Run each stage or fold as a job with its own"
        f" --name, and pass the weights on with {handover}; or run the whole script with `muster run --torchrun`",
        RuntimeError,
    )


def is_hydra_multirun() -> bool:
    """Return whether Hydra is running one setting of a sweep."""
    config = getattr(sys.modules.get("hydra.core.hydra_config"), "HydraConfig", None)
    # Only the jobs of a sweep have a number.
    return bool(config and config.initialized() and "num" in config.get().job)


def watch_for_stock_trainer() -> None:
    """Have the program started as a torchrun script if a framework trains before it has created a run.

    Each rank would otherwise train a model of its own.
    """
    register = getattr(sys.modules["torch.optim.optimizer"], "register_optimizer_step_pre_hook", None)
    has_several_ranks = (launch_plan().max_ranks or 1) > 1
    if register and launch_plan().is_on_rank and (has_several_ranks or launch_plan().adapted_replicas):
        _stock_trainer_hooks.append(register(_on_update_without_run))


def expect_run() -> None:
    """End :func:`watch_for_stock_trainer`, because the program is creating its run."""
    while _stock_trainer_hooks:
        _stock_trainer_hooks.pop().remove()


def _on_update_without_run(*_: object) -> None:
    callers = {module.partition(".")[0] for module in frames.calling_modules() if of_module(module) == FRAMEWORK}
    if framework := next(
        (name for name, row in FRAMEWORKS.items() if row.get("is_launcher") and name in callers), None
    ):
        if launch_plan().adapted_replicas:
            raise SystemExit(
                f"error: --adapt does not support a training loop with {framework}, only trainers; run it without"
                " --adapt, or see docs/guides/adapt.md for the adapters of loops"
            )
        reason = f"the program imports Muster, but trains with the original classes of {framework}"
        if not launch_plan().relaunch_file:
            raise SystemExit(f"{reason}; submit it with --torchrun")
        _request_relaunch({"reason": reason}, advice="pass --torchrun")


@cache
def _warn_about_unmanaged_state(num_shards: int) -> None:
    warn(
        "this job runs as a torchrun script, so Muster does not save the state of its muster.Run, and a failure starts"
        f" it over; remove any init_process_group, and pass --shards {num_shards} or set train.auto_shards = true",
        kind="speed",
    )


def torchrun_world_size() -> int:
    """Return the number of processes in torchrun's variables."""
    text = os.environ.get("WORLD_SIZE", "")
    return int(text) if text.isdecimal() else 1


def _request_relaunch(report: JsonObject, *, advice: str) -> NoReturn:
    """Write the report that Muster polls for, and wait to be killed."""
    path = launch_plan().relaunch_file
    assert path is not None
    reason = "no rank on the first node has asked for it"
    partial = f"{path}.{launch_plan().process_id}"
    try:
        with open(partial, "w") as file:
            json.dump(report, file)
        os.replace(partial, path)
    except OSError as error:
        # The directory exists only on the first node, whose ranks write the same report.
        reason = str(error)
    time.sleep(_RELAUNCH_TIMEOUT_S)
    raise SystemExit(f"Muster did not start the program again ({reason}); {advice}")
