"""Runs an example's command on one rank, or on two ranks of which one is killed."""

import contextlib
import ctypes
import json
import os
import resource
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

from example import Event, Example, GalleryError, Trained

PR_SET_CHILD_SUBREAPER = 36


class LateKillError(GalleryError):
    """A job finished its steps before the kill reached it."""


def train_on_one_rank(example: Example, trained: Trained) -> float:
    """Train without failures, and return the CPU seconds of all processes of the run."""
    # The time of a process counts only once it is waited for, so adopt those that outlive their parents.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    earlier_children, start_s = children(), cpu_seconds_of_children()
    train(example, trained, 1, lambda _: None)
    while orphans := children() - earlier_children:
        os.waitpid(orphans.pop(), 0)
    return cpu_seconds_of_children() - start_s


def train_with_kill(example: Example, trained: Trained, kill_step: int) -> int:
    """Train on two ranks, and kill rank 0 once ``kill_step`` is done. Returns the step at which the job recovered."""
    pids: dict[tuple[int, int], int] = {}
    killed_generations: list[int] = []

    def kill_once(event: Event) -> None:
        if event["event"] == "rank":
            pids[event["generation"], event["rank"]] = event["pid"]
        elif event["event"] == "step" and event["step"] >= kill_step and not killed_generations:
            generation = event["generation"]
            if (generation, 0) in pids and (generation, 1) in pids:
                killed_generations.append(generation)
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pids[generation, 0], signal.SIGKILL)

    train(example, trained, 2, kill_once)
    if not killed_generations:
        raise GalleryError(f"the job did not train on two ranks after step {kill_step}; check its workers.max")
    later = [event for event in trained.events("generation") if event["generation"] > killed_generations[0]]
    is_lost = any(event["rank"] == 0 for event in trained.events("lost"))
    if not is_lost or not later or later[0]["from_step"] >= trained.finished["step"]:
        raise LateKillError(f"training ended before the kill after step {kill_step} took effect; train for longer")
    return int(later[0]["from_step"])


def train(example: Example, trained: Trained, num_ranks: int, on_event: Callable[[Event], None]) -> None:
    """Run the command to completion. Its events are passed to ``on_event`` and saved in ``events.jsonl``."""
    program, verb, *arguments = shlex.split(example.command)
    if program != "muster" or verb not in ("run", "train"):
        raise GalleryError(f'the command must start with "muster run" or "muster train", got {example.command!r}')
    # A long heartbeat timeout keeps a busy machine from causing further failures. A kill is detected at once.
    options = ["--json", "--threads", "1", "--detect-ms", "20000", "--nproc", str(num_ranks)]
    arguments = [sys.executable if argument == "python" else argument for argument in arguments]
    errors_path = trained.folder / "stderr.txt"
    with (
        open(trained.folder / "events.jsonl", "w", buffering=1) as events,
        open(errors_path, "w") as errors,
        subprocess.Popen(
            [str(trained.binary), verb, *options, *arguments],
            cwd=trained.folder,
            env=trained.environment(),
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
        ) as process,
    ):
        assert process.stdout is not None
        deadline = threading.Timer(example.timeout_s, process.kill)
        deadline.start()
        try:
            for line in process.stdout:
                events.write(line)
                on_event(json.loads(line))
            process.wait()
        finally:
            deadline.cancel()
            process.kill()
    if process.returncode == -signal.SIGKILL:
        raise GalleryError(f"the run on {num_ranks} rank(s) was killed; its time limit is {example.timeout_s:g} s")
    if process.returncode:
        reasons = [event["reason"] for event in trained.events("finished")]
        details = "\n".join([*trained.output[-30:], *reasons, errors_path.read_text()])
        raise GalleryError(f"the run on {num_ranks} rank(s) exited with {process.returncode}:\n{details}")


def children() -> set[int]:
    return {int(pid) for path in Path("/proc/self/task").glob("*/children") for pid in read_if_present(path).split()}


def read_if_present(path: Path) -> str:
    """Read a file of a thread that may have exited since it was listed."""
    try:
        return path.read_text()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def cpu_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
