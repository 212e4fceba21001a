"""Plot the README's figure: the loss curve of a run whose ranks are killed, on top of that of a run without kills.

python benches/kill_curve.py MUSTER docs/images/kills.svg

Requires matplotlib. Fails unless every step runs exactly once and both runs end with identical parameters.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt

Event = dict[str, Any]

JOB = Path(__file__).resolve().parents[1] / "examples/gpt2/job.toml"
NUM_RANKS = 4
KILL_STEPS = range(50, 600, 50)


def train(muster: str, num_ranks: int, kill_steps: range) -> list[Event]:
    """Train the example, send SIGKILL to one rank after each of `kill_steps`, and return the events."""
    events: list[Event] = []
    pids: dict[int, int] = {}
    world_size = num_ranks
    with tempfile.TemporaryDirectory() as state:
        options = ["--json", "--state", state, "--nproc", str(num_ranks), "--threads", "1"]
        with subprocess.Popen([muster, "train", str(JOB), *options], stdout=subprocess.PIPE) as run:
            for line in run.stdout or ():
                event = json.loads(line)
                events.append(event)
                if event["event"] == "generation":
                    world_size = event["world_size"]
                elif event["event"] == "rank":
                    pids[event["rank"]] = event["pid"]
                elif event["event"] == "step" and event["step"] in kill_steps:
                    os.kill(pids[kill_steps.index(event["step"]) % world_size], signal.SIGKILL)
    if run.returncode:
        raise SystemExit(f"muster train exited with code {run.returncode}")
    return events


def column(events: list[Event], kind: str, field: str) -> list[Any]:
    return [event[field] for event in events if event["event"] == kind]


def draw(baseline: list[Event], killed: list[Event], path: str) -> None:
    plt.rcParams.update({"svg.fonttype": "none", "font.size": 11, "axes.spines.top": False, "axes.spines.right": False})
    figure, (loss, ranks) = plt.subplots(2, sharex=True, figsize=(8.4, 3.9), height_ratios=(4, 1), layout="constrained")
    steps = column(killed, "step", "step")
    curves = (
        (baseline, "1 rank, undisturbed", "#b9cde5", 5.0),
        (killed, f"{NUM_RANKS} ranks, {len(column(killed, 'lost', 'rank'))} kills", "#12355b", 0.9),
    )
    for events, label, color, width in curves:
        label += f": final parameter hash {events[-1]['arena_hash'][:12]}"
        loss.plot(steps, column(events, "step", "loss"), color=color, linewidth=width, label=label)
    last_step = 0
    kills = []
    for event in killed:
        if event["event"] == "step":
            last_step = event["step"]
        elif event["event"] == "lost":
            kills.append(last_step)
    losses = column(killed, "step", "loss")
    loss.plot(kills, [losses[step - 1] + 0.25 for step in kills], "v", color="#c8372d", label="kill -9 of a rank")
    loss.set(ylabel="training loss", title="A small GPT: killing ranks loses no step and changes no result")
    loss.legend(frameon=False)
    sizes = dict(
        zip(column(killed, "generation", "generation"), column(killed, "generation", "world_size"), strict=True)
    )
    ranks.step(
        steps, [sizes[generation] for generation in column(killed, "step", "generation")], color="#12355b", linewidth=1
    )
    ranks.set(xlabel="step", ylabel="ranks", ylim=(0, NUM_RANKS + 0.5), yticks=(0, 2, 4), xlim=(0, steps[-1]))
    figure.savefig(path, metadata={"Date": None})


def main(muster: str, path: str) -> None:
    baseline = train(muster, 1, range(0))
    killed = train(muster, NUM_RANKS, KILL_STEPS)
    for kind, field in (("step", "step"), ("step", "loss"), ("finished", "arena_hash")):
        if column(baseline, kind, field) != column(killed, kind, field):
            raise SystemExit(f"the runs differ in {field}")
    draw(baseline, killed, path)


if __name__ == "__main__":
    main(*sys.argv[1:])
