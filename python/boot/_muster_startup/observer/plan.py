"""The observer's part of a check's plan. It matches the Rust type ``ObserverPlan``."""

from __future__ import annotations

import json
import os
from typing import NamedTuple

from ..plan import LaunchPlan


class ObserverPlan(NamedTuple):
    """The instructions for one process."""

    is_stock: bool
    # The stock run's number of processes.
    num_processes: int
    # The number of processes in this run.
    num_ranks: int
    # The stock processes whose batches this process computes, in that order.
    processes: range
    last_step: int
    records_folder: str
    # The place of the batches of the first stock run.
    batches_folder: str
    # Whether to train on those batches. Otherwise, a stock run saves them.
    replaces_batches: bool
    # Whether to change the random numbers that the observer cannot make equal, to find out if they matter.
    varies_noise: bool


def read_observer_plan(launch: LaunchPlan) -> ObserverPlan | None:
    """Return the plan, or None if the run has no observer."""
    check = json.loads(launch.check or "{}")
    values = check.get("observer")
    if values is None:
        return None
    is_stock = launch.kind == "script"
    num_processes = values["num_processes"]
    # An adapted run has one rank or one replica group.
    rank = 0 if launch.kind == "run" else int(os.environ.get("RANK", "0"))
    num_ranks = num_processes if is_stock else values["group_size"]
    return ObserverPlan(
        is_stock=is_stock,
        num_processes=num_processes,
        num_ranks=num_ranks,
        processes=range(rank, num_processes, num_ranks),
        last_step=check["last_step"],
        records_folder=check["folder"],
        batches_folder=values["batches_folder"],
        replaces_batches=values["replaces_batches"],
        varies_noise=values["varies_noise"],
    )
