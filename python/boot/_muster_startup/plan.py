"""The parts of the launch plan that this package needs. ``worker/program/src/launch/plan.rs`` describes each."""

import json
import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_VARIABLE = "MUSTER_PROGRAM_PLAN"


class SnapshotPlan:
    """The place of a job's submitted code."""

    def __init__(self, values: "dict[str, Any]") -> None:
        self.root: str = values["root"]
        self.folder: str = values["folder"]
        self.pinned_files: list[str] = values["pinned_files"]
        self.config_files: list[str] = values.get("config_files", [])


class InputsPlan:
    """The place of the record of what the program reads."""

    def __init__(self, values: "dict[str, Any]") -> None:
        self.folder: str = values["folder"]
        self.project: str = values["project"]
        # If the job has finished, "after_loop", "missing_outputs", "requested" or "extension".
        self.rerun: str | None = values["rerun"]
        self.submitted_s: int | None = values["submitted_s"]
        self.wrapper_started_ns: int = values.get("wrapper_started_ns") or 0


class ScriptWorld:
    """The processes that Muster starts for a script."""

    def __init__(self, values: "dict[str, Any]") -> None:
        self.is_per_node: bool = values["unit"] == "nodes"
        self.size: int = values["num_nodes" if self.is_per_node else "num_ranks"]
        self.local_size: int = values.get("num_local_ranks", 1)
        # The host and the port of the store that Muster serves.
        self.store = None if self.is_per_node else (values["store_host"], values["store_port"])


class LaunchPlan:
    """The way in which a rank starts its program. It is not a dataclass, because that module is slow to import."""

    def __init__(self, values: "dict[str, Any]") -> None:
        # One of "script", "run" and "groups".
        self.kind: str = values["kind"]
        self.job: str | None = values["job"]
        self.submission_id: str | None = values.get("submission_id")
        self.is_first: bool = values["is_first"]
        self.is_preloading: bool = values["is_preloading"]
        self.adapted_replicas: int | None = values.get("adapted_replicas")
        self.has_explicit_shards: bool = values.get("has_explicit_shards", False)
        self.shows_processes: bool = values.get("shows_processes", False)
        self.has_checkpoint: bool = values.get("has_checkpoint", False)
        self.has_gpu: bool = values.get("has_gpu", False)
        self.check: str | None = values.get("check")
        # Only `with_changes` sets this: the file to which a trial of rank 1 writes the description of its data.
        self.second_rank_file: str | None = values.get("second_rank_file")
        self.allowed: list[str] = values.get("allowed", [])
        self.world = ScriptWorld(values["world"]) if values.get("world") else None
        self.snapshot = SnapshotPlan(values["snapshot"]) if values["snapshot"] else None
        self.inputs = InputsPlan(values["inputs"]) if values["inputs"] else None
        self.sandbox_folder: str | None = values["sandbox_folder"]
        self.exits_folder: str | None = values["exits_folder"]
        self.relaunch_file: str | None = values["relaunch_file"]
        self.hang_sample_file: str | None = values.get("hang_sample_file")
        self.input_file: str | None = values["input_file"]
        self.answers_file: str | None = values["answers_file"]
        # The UUIDs of the rank's own GPUs.
        self.rank_gpus: str | None = values["rank_gpus"]
        # The value of CUDA_VISIBLE_DEVICES that Muster has chosen, if any.
        self.gpus: str | None = self.rank_gpus if values["gpus"] is None else values["gpus"]


def read_plan() -> "LaunchPlan | None":
    """Returns the plan, or None if the process that started this one has removed it."""
    text = os.environ.get(_VARIABLE)
    return LaunchPlan(json.loads(text)) if text else None


def with_changes(variables: "dict[str, str]", **changes: object) -> "dict[str, str]":
    """Returns the environment of another process, whose plan differs in some fields."""
    values = {**json.loads(variables[_VARIABLE]), **changes}
    return {**variables, _VARIABLE: json.dumps(values)}
