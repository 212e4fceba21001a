"""Compare the time to upload and to restore a checkpoint with the time that rclone takes for the same files.

sh tests/s3/with-seaweedfs.sh python3 benches/buckets.py MUSTER [MEGABYTES] [ROUNDS]

A rank's failpoints mark the start and end of each phase. The upload includes encoding and hashing. The restore
includes the download, the hash check and loading the state into the trainer, so its memory includes that state.
rclone runs with its defaults. No round is started that would end after five minutes.
"""

import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, Queue
from statistics import median

JOB = Path(__file__).resolve().parents[1] / "examples/digits/mlp.toml"
TIME_LIMIT_S = 300


@dataclass(frozen=True)
class Sample:
    seconds: float
    added_megabytes: float


def anonymous_megabytes(pid: int) -> float:
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith("RssAnon:"))


class Meter:
    """Measures the time until `stop`, and the peak growth of a process's anonymous memory."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._stopped = threading.Event()
        self._initial = self._peak = anonymous_megabytes(pid)
        self._started_at = time.monotonic()
        threading.Thread(target=self._poll, daemon=True).start()

    def _poll(self) -> None:
        while not self._stopped.wait(0.02):
            self._peak = max(self._peak, anonymous_megabytes(self._pid))

    def stop(self) -> Sample:
        self._stopped.set()
        return Sample(time.monotonic() - self._started_at, self._peak - self._initial)


class Failpoints:
    """Receives the points that a rank reaches, and lets it continue at once."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._points: Queue[tuple[int, str]] = Queue()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection:
            for line in connection.makefile():
                *_, pid, name = line.rstrip("\n").split("\t")
                connection.sendall(b"\n")
                self._points.put((int(pid), name))

    def of(self, run: "subprocess.Popen[bytes]") -> Iterator[tuple[int, str]]:
        while run.poll() is None:
            try:
                yield self._points.get(timeout=1)
            except Empty:
                continue
        raise SystemExit(f"muster exited early with code {run.returncode}")


def train(muster: str, megabytes: int, prefix: str, is_restore: bool) -> Sample:
    """Run a job of one step in a new state folder. It resumes if the bucket has its checkpoint."""
    # Two hidden layers between 64 inputs and 10 classes. With AdamW, a parameter has 12 bytes of state.
    width = round((megabytes * 1e6 / 12 + 37**2) ** 0.5 - 37)
    settings = [f"model.hidden=[{width}, {width}]", "train.steps=1", "train.logical_shards=1"]
    settings += ["workers.max=1", "schedule.warmup_steps=0", f"checkpoint.folder=s3://muster/{prefix}"]
    first, last = ("read", "ready") if is_restore else ("write params", "written optimizer")
    failpoints = Failpoints()
    with tempfile.TemporaryDirectory() as state:
        command = [muster, "train", str(JOB), "--json", "--nproc", "1", "--detect-ms", "20000"]
        command += [word for setting in settings for word in ("--set", setting)]
        variables = {"MUSTER_RANK_HALT": failpoints.address, "MUSTER_CACHE": f"{state}/cache"}
        variables |= {"MUSTER_STATE": state, "XDG_CONFIG_HOME": state}
        with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE) as run:
            points = failpoints.of(run)
            pid = next(pid for pid, name in points if name == first)
            meter = Meter(pid)
            next(name for _, name in points if name == last)
            sample = meter.stop()
            events = run.communicate()[0]
        if run.returncode or (b'"event":"step"' in events) == is_restore:
            raise SystemExit(f"{' '.join(command)} failed:\n{events.decode()}")
    return sample


def rclone(*arguments: str) -> Sample:
    remote = {"TYPE": "s3", "PROVIDER": "SeaweedFS", "ENV_AUTH": "true", "ENDPOINT": os.environ["AWS_ENDPOINT_URL"]}
    variables = {f"RCLONE_CONFIG_S3_{key}": value for key, value in remote.items()}
    with subprocess.Popen(["rclone", "--config", "/dev/null", *arguments], env=os.environ | variables) as run:
        meter = Meter(run.pid)
        if run.wait():
            raise SystemExit(f"rclone {' '.join(arguments)} failed")
        return meter.stop()


def measure(muster: str, megabytes: int, number: int, files: Path) -> dict[str, Sample]:
    """Run one round. Odd rounds start each pair with rclone, which uploads the files of the round before."""
    ours = f"muster-{number}"
    theirs = f"s3:muster/rclone-{number}"
    actions = {
        "muster upload": lambda: train(muster, megabytes, ours, is_restore=False),
        "muster restore": lambda: train(muster, megabytes, ours, is_restore=True),
        "rclone upload": lambda: rclone("copy", str(files / str(number - number % 2)), theirs),
        "rclone restore": lambda: rclone("copy", f"s3:muster/{ours}", str(files / str(number))),
    }
    order = ["muster upload", "muster restore", "rclone restore", "rclone upload"]
    if number % 2:
        order = ["rclone upload", "muster upload", "rclone restore", "muster restore"]
    samples: dict[str, Sample] = {}
    for name in order:
        os.sync()
        samples[name] = actions[name]()
        print(f"round {number}: {name}: {samples[name].seconds:.2f} s", file=sys.stderr)
    return samples


def main(muster: str, megabytes: str = "1000", num_rounds: str = "3") -> None:
    if "MUSTER_TEST_S3" not in os.environ:
        raise SystemExit(__doc__)
    rounds: list[dict[str, Sample]] = []
    started_at = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        for number in range(int(num_rounds)):
            if number and (time.monotonic() - started_at) * (number + 1) / number > TIME_LIMIT_S:
                break
            rounds.append(measure(muster, int(megabytes), number, Path(folder)))
        size = sum(file.stat().st_size for file in Path(folder, "0").rglob("*.safetensors"))
    print(f"A checkpoint of {size / 1e6:.0f} MB; medians of {len(rounds)} rounds.\n")
    print("| operation | Muster | rclone | speed ratio (range) | added memory, Muster | rclone |\n" + "|---" * 6 + "|")
    for operation in ("upload", "restore"):
        both = [[samples[f"{tool} {operation}"] for samples in rounds] for tool in ("muster", "rclone")]
        ratios = [theirs.seconds / ours.seconds for ours, theirs in zip(*both, strict=True)]
        cells = [operation, *(f"{median(sample.seconds for sample in samples):.2f} s" for samples in both)]
        cells.append(f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
        cells += [f"{max(sample.added_megabytes for sample in samples):.0f} MB" for samples in both]
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main(*sys.argv[1:])
