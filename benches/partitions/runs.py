"""Helpers that run `muster train` for the benchmarks in this directory."""

import json
import os
import statistics
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
# The first steps of a run are ignored, because they wait for newly allocated memory.
WARM_UP_STEPS = 2
TCP = ["env", "MUSTER_SHARED_MEMORY=off"]

Event = dict[str, Any]


@dataclass
class Run:
    events: list[Event]
    # The combined log output of the ranks.
    log: str = ""

    def events_of_kind(self, kind: str) -> list[Event]:
        return [event for event in self.events if event["event"] == kind]

    def step_ms(self) -> float:
        return float(statistics.median(step["wall_ms"] for step in self.events_of_kind("step")[WARM_UP_STEPS:]))

    def hashes(self) -> str:
        end = self.events_of_kind("finished")[-1]
        return " ".join(end[name][:12] for name in ("arena_hash", "optimizer_hash", "trace"))


def shaped(rules: list[str]) -> list[str]:
    """Return a command prefix that runs a command on a private loopback interface with these `tc` rules."""
    script = 'ip link set lo up && echo "$0" | tc -batch - && exec "$@"'
    return [*TCP, "unshare", "--net", "sh", "-c", script, "\n".join(rules)]


def throttled(gbit: int) -> list[str]:
    """Return a command prefix that limits the combined traffic of all ranks to ``gbit`` Gbit/s."""
    return shaped([f"qdisc add dev lo root tbf rate {gbit}gbit burst 128kb latency 200ms"])


def settings(text: str) -> list[str]:
    return [word for setting in text.split() for word in ("--set", setting)]


def job(example: str, text: str) -> list[str]:
    return [str(ROOT / "examples" / example), *settings(f"schedule.warmup_steps=1 {text}")]


def gpt(layers: int, heads: int, width: int, context: int, batch: int, shards: int, steps: int) -> list[str]:
    model = f"model.layers={layers} model.heads={heads} model.width={width} model.context={context}"
    train = f"train.global_batch_size={batch} train.logical_shards={shards} train.steps={steps}"
    return job("gpt2/job.toml", f"{model} {train} data.holdout=0.002 optimizer.learning_rate=0.0003")


def train(muster: Sequence[str], arguments: list[str], ranks: int, threads: int = 1, log: str = "") -> Run:
    with tempfile.TemporaryDirectory() as state:
        options = ["--json", "--state", state, "--nproc", str(ranks), "--threads", str(threads)]
        done = subprocess.run(
            [*muster, "train", *arguments, *options],
            env={**os.environ, "MUSTER_LOG": log},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise SystemExit(done.stdout[-1000:] + done.stderr)
        logs = "".join(file.read_text() for file in Path(state).rglob("p*.log"))
    return Run([json.loads(line) for line in done.stdout.splitlines()], logs)
