"""The launch plan: how Muster has started this process. No other module reads the launcher's variables.

``worker/program/src/launch/plan.rs`` writes the plan, and describes each field.
"""

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, fields
from functools import lru_cache
from typing import Any, Literal

from muster._types import JsonObject

_VARIABLE = "MUSTER_PROGRAM_PLAN"
# The commands of Muster 0.5.0 and earlier set one of these in place of a plan.
_OLD_COMMAND_VARIABLES = ("MUSTER_PROGRAM", "MUSTER_SHARDS_FILE")

# The value of `seed` that lets the program choose.
SEED_OF_SCRIPT = "script"

# The error of a program whose rank speaks an older protocol.
OLD_COMMAND = "the muster command is older than this Python package; install the same version of both"

Kind = Literal["script", "run", "groups"]


@dataclass(frozen=True)
class JobKeys:
    """The job's keys in ``[train]`` that the package reads. ``cluster/src/job/keys/train.rs`` declares them.

    A key is None if the job does not set it.
    """

    not_finite: Literal["skip", "stop"] | None = None
    audit_every: int | None = None
    deterministic: bool | None = None


@dataclass(frozen=True)
class LaunchPlan:
    """The settings of one launch. The defaults describe a program that was started without Muster."""

    # A process without Muster counts as a script, because it too manages its own state.
    kind: Kind = "script"
    # The job's name, or None without Muster.
    job: str | None = None
    process_id: str | None = None
    # Whether this process starts as rank 0. `Run.is_first` follows later changes.
    is_first: bool = True
    # The file through which a program that was started as the wrong kind asks for a new start.
    relaunch_file: str | None = None
    progress_file: str | None = None
    # The file that loads `_muster_startup`.
    boot_file: str | None = None
    # The value of CUDA_VISIBLE_DEVICES that Muster has given to this rank, if any.
    rank_gpus: str | None = None
    has_gpu: bool = False
    # The names of the refusals that the user has turned into warnings.
    allowed: Sequence[str] = ()
    keys: JobKeys = JobKeys()

    # The rank's socket. This and the following fields apply only to the kinds "run" and "groups".
    socket: str | None = None
    # The job's number of shards, or None while the program may choose it.
    num_shards: int | None = None
    # The number of ranks that the user has asked for, while the program may choose the number of shards.
    max_ranks: int | None = None
    # The number of shards of a `muster.Run` that names none, while the program may choose.
    default_shards: int | None = None
    has_default_shards: bool = False
    # Whether the user has passed `--shards`, or set `train.logical_shards`.
    has_explicit_shards: bool = False
    seed: str = SEED_OF_SCRIPT
    # With `--adapt`, the number of processes or replica groups whose global batch the job has.
    adapted_replicas: int | None = None
    has_master_weights: bool = True
    # The value of GLIBC_TUNABLES, if Muster has chosen it.
    allocator_defaults: str | None = None
    # The settings of a member of a replica group. They are empty in a preloaded interpreter.
    group: JsonObject | None = None

    # A value that is unique to each `muster run` or `muster submit`.
    submission_id: str | None = None
    # The job's name with a random id, which a fork, a rewind and `--fresh` change.
    run_id: str | None = None
    # The step after which the job's last rewind or fork started.
    branch_step: int | None = None
    has_checkpoint: bool = False
    # Whether this process starts from a checkpoint. If that is unknown, it may.
    loads_checkpoint: bool = True

    # The folder of the sandbox in which the following four commands run a program.
    sandbox_folder: str | None = None
    # The instructions of `muster check`, `bench`, `diff` and `replay`, each as JSON.
    check: str | None = None
    bench: str | None = None
    diff: str | None = None
    replay: str | None = None

    @property
    def is_on_rank(self) -> bool:
        """Whether a rank holds this program's training state."""
        return self.kind != "script"

    @property
    def is_in_group(self) -> bool:
        """Whether this process is a member of a replica group."""
        return self.kind == "groups"

    @property
    def is_trial(self) -> bool:
        """Whether this is a run of ``muster check`` or ``muster bench``, which must start from the first step."""
        return bool(self.check or self.bench)

    @property
    def bench_settings(self) -> JsonObject:
        """The instructions of ``muster bench``. They are empty in any other run."""
        return json.loads(self.bench or "{}")

    def group_setting(self, name: str) -> Any:
        """Return a setting with which a member of a replica group was started, or None if there is none yet."""
        return (self.group or {}).get(name)


def launch_plan() -> LaunchPlan:
    """Return this process's plan. It changes once if the process is forked from a preloaded interpreter."""
    text = os.environ.get(_VARIABLE)
    return _parse(text) if text else _plan_without_muster()


@lru_cache(maxsize=1)
def _parse(text: str) -> LaunchPlan:
    values = json.loads(text)
    values["keys"] = JobKeys(**_known_fields(JobKeys, values.get("keys", {})))
    return LaunchPlan(**_known_fields(LaunchPlan, values))


def _known_fields(kind: type[JobKeys | LaunchPlan], values: JsonObject) -> JsonObject:
    """Leave out the values that only the command or a newer package needs."""
    return {field.name: values[field.name] for field in fields(kind) if field.name in values}


def _plan_without_muster() -> LaunchPlan:
    if any(name in os.environ for name in _OLD_COMMAND_VARIABLES):
        # Each rank's program would train alone.
        raise SystemExit(f"error: {OLD_COMMAND}")
    return LaunchPlan(allowed=[name for name in os.environ.get("MUSTER_ALLOW", "").split(",") if name])
