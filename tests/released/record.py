"""Record the interfaces and the stored data of a release, in a new folder beside this file.

    python tests/released/record.py target/debug/muster

The interpreter needs PyTorch and PyArrow. README.md describes the files.
"""

import argparse
import fcntl
import json
import os
import re
import shutil
import signal
import socketserver
import subprocess
import sys
import tarfile
import tempfile
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet

RECORDINGS = Path(__file__).resolve().parent
# The data and the job files are those of this recording.
INPUTS = RECORDINGS / "0.5.0"
# The stored data contains this absolute path.
ROOT = Path("/var/tmp/muster-released")
PORT = 4611
PARSER_VERSION = 6
HASHES = ("arena_hash", "optimizer_hash", "trace")
# The file that each model of `models.tar.gz` predicts.
NEW_DATA = {
    "sales": "sales.csv",
    "meters": "new-meters.csv",
    "scans": "new-scans",
    "parts": "new-parts.parquet",
    "orders": "new-orders.csv",
}

Json = dict[str, Any]


class Muster:
    """Runs the commands of a build, with the recording's state directory."""

    def __init__(self, binary: Path, folder: Path) -> None:
        self.binary = binary
        self.folder = folder
        # A record of inputs has a digest of each variable, and the recording has its key, so few are passed on.
        self.environment = {
            "HOME": str(Path.home()),
            "MUSTER_STATE": str(ROOT / "state"),
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath]),
            "PYTHONDONTWRITEBYTECODE": "1",
            "PYTHONPATH": str(RECORDINGS.parents[1] / "python"),
            "XDG_CONFIG_HOME": str(ROOT / "config"),
        }

    def text(self, *arguments: str) -> str:
        return subprocess.check_output([self.binary, *arguments], cwd=self.folder, env=self.environment, text=True)

    def events(self, *arguments: str) -> list[Json]:
        return [json.loads(line) for line in self.text(*arguments).splitlines()]

    def start(self, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        command = [str(self.binary), *arguments]
        environment = self.environment | variables
        return subprocess.Popen(command, cwd=self.folder, env=environment, stdout=subprocess.PIPE, text=True)

    def interrupt(self, *arguments: str, after_step: int) -> int:
        """Press Ctrl-C during the step after ``after_step``, and return the step at which it stops."""
        with Pause(after_step) as pause:
            threading.Thread(target=pause.serve_forever, daemon=True).start()
            process = self.start(*arguments, MUSTER_RANK_HALT=f"127.0.0.1:{pause.server_address[1]}")
            pause.on_pause = lambda: process.send_signal(signal.SIGINT)
            output, _ = process.communicate()
            pause.shutdown()
        events = [json.loads(line) for line in output.splitlines()]
        if not events or events[-1].get("state") != "interrupted":
            sys.exit(f"error: `muster {' '.join(arguments)}` was not interrupted; its last event is {events[-1:]}")
        return events[-1]["step"]


class Pause(socketserver.ThreadingTCPServer):
    """Holds the first rank after an all-reduce until it is asked to stop. See worker/rank/src/failpoints.rs."""

    daemon_threads = True
    on_pause: Callable[[], None]

    def __init__(self, step: int) -> None:
        super().__init__(("127.0.0.1", 0), FailpointHandler)
        self.step = step
        self.stop_requested = threading.Event()

    def reach(self, rank: int, step: int, failpoint: str) -> None:
        if rank == 0 and failpoint == "stop requested":
            self.stop_requested.set()
        if rank == 0 and failpoint == "reduced" and step == self.step:
            self.on_pause()
            self.stop_requested.wait()


class FailpointHandler(socketserver.StreamRequestHandler):
    server: Pause

    def handle(self) -> None:
        with suppress(ConnectionError):
            for line in self.rfile:
                _, rank, _, step, _, failpoint = line.decode().strip().split("\t")
                self.server.reach(int(rank), int(step), failpoint)
                self.wfile.write(b"1")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    binary = parser.parse_args().binary.resolve()
    version = Muster(binary, RECORDINGS).text("--version").split()[1]
    destination = RECORDINGS / version
    if destination.exists():
        sys.exit(f"error: {destination} exists, and a recording must never change")
    with tempfile.TemporaryDirectory() as temporary:
        output = Path(temporary, version)
        output.mkdir()
        record_interfaces(Muster(binary, output), output)
        with unpacked_inputs("state.tar.gz"):
            record_state(Muster(binary, ROOT / "job"), output)
        with unpacked_inputs("models.tar.gz"):
            record_models(Muster(binary, ROOT / "parser"), output)
        shutil.copytree(output, destination)
    print(f"Wrote {destination}.")


@contextmanager
def unpacked_inputs(archive: str) -> Iterator[None]:
    """Provide the data and the job files of an earlier archive, without what its release has stored."""
    # The tests hold the same lock while they use the folder.
    lock = os.open(ROOT.parent, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    shutil.rmtree(ROOT, ignore_errors=True)
    try:
        exclusions = ["--exclude=muster-released/state", "--exclude=*.safetensors"]
        subprocess.run(["tar", "-C", ROOT.parent, *exclusions, "-xozf", INPUTS / archive], check=True)
        yield
    finally:
        shutil.rmtree(ROOT, ignore_errors=True)
        os.close(lock)


def record_interfaces(muster: Muster, output: Path) -> None:
    write_json(output / "commands.json", {"commands": dict(list_commands(muster))})
    (output / "job-reference.toml").write_text(muster.text("job-reference"))
    (output / "program-reference.toml").write_text(muster.text("job-reference", "--program"))


def list_commands(muster: Muster, *command: str) -> Iterator[tuple[str, list[str]]]:
    """Yield a command and each of its subcommands, with the flags that its help lists."""
    text = muster.text(*command, "--help")
    yield " ".join(command), sorted(set(re.findall(r"^ {2,6}(?:-\w, )?(--[\w-]+)", text, re.MULTILINE)))
    for heading, entries in re.findall(r"^(\w+):\n((?: .*\n)+)", text, re.MULTILINE):
        # The top level groups its commands under headings of its own.
        has_commands = heading == "Commands" or (not command and heading != "Options")
        names = re.findall(r"^  ([a-z][\w-]*)", entries, re.MULTILINE) if has_commands else []
        for name in names:
            if name != "help":
                yield from list_commands(muster, *command, name)


def record_state(muster: Muster, output: Path) -> None:
    for name in ("whole.toml", "segments.toml"):
        edit(muster.folder / name, r"epochs = \d+", "epochs = 50")
    # The program completes only if its checkpoint has kept this variable.
    edit(muster.folder / "loop.py", "\nfor step in", "\nnum_updates = 0\nfor step in")
    edit(muster.folder / "loop.py", r"\nassert ", "\n    num_updates += 1\nassert num_updates == ")
    # The changed setting becomes part of the job's ledger.
    muster.interrupt("train", "whole.toml", "--json", after_step=110)
    commands = [
        (["train", "whole.toml", "--json", "--set", "optimizer.learning_rate=0.004"], 450),
        (["train", "segments.toml", "--json", "--nproc", "2", "--set", "workers.partition=segments"], 450),
        (["run", "--json", "loop.py"], 60),
    ]
    stops = [muster.interrupt(*arguments, after_step=step) for arguments, step in commands]

    muster.text("train", "best.toml", "--json")
    muster.text("export", "best", "best.safetensors")
    predictions = muster.events("predict", "best", "new.csv", "--json")
    routes = record_cluster(muster)
    pack(output / "state.tar.gz")

    resumes = []
    fields: dict[str, set[str]] = {}
    for (arguments, _), stop in zip(commands, stops, strict=True):
        events = muster.events(*arguments)
        resumes.append({"args": arguments, "from": stop, "to": events[-1]["step"], "metrics": events[-1]["metrics"]})
        if arguments[0] == "train":
            merge_common_fields(fields, events)
    write_json(output / "events.json", {kind: sorted(names) for kind, names in fields.items()})
    write_json(output / "stored.json", {"predictions": predictions, "resumes": resumes, "routes": routes})


def merge_common_fields(fields: dict[str, set[str]], events: list[Json]) -> None:
    """Keep the fields that every event of a kind has."""
    for event in events:
        fields.setdefault(event["event"], set(event)).intersection_update(event)


def record_cluster(muster: Muster) -> list[str]:
    """Leave a cluster with a queued job, and return its HTTP routes."""
    with muster.start("up", "--port", str(PORT), "--workers", "1", "--json") as cluster:
        assert cluster.stdout is not None
        try:
            dashboard = json.loads(cluster.stdout.readline())["dashboard"]
            with urllib.request.urlopen(f"{dashboard}/api/openapi.json") as response:
                routes = sorted(json.load(response)["paths"])
            # The job needs one more worker than the cluster has.
            settings = ["--set=name=waiting", "--set=workers.min=2", "--set=train.epochs=2"]
            muster.text("submit", "whole.toml", f"--coordinator=127.0.0.1:{PORT}", *settings)
        finally:
            cluster.send_signal(signal.SIGINT)
    for folder in (ROOT / "state/up").iterdir():
        if folder.name != "coordinator":
            remove(folder)
    return routes


def record_models(muster: Muster, output: Path) -> None:
    write_parts(muster.folder)
    write_orders(muster.folder)
    models = {}
    for name, data in NEW_DATA.items():
        job = f"{name}.toml"
        edit(muster.folder / job, r"parser_version = \d+", f"parser_version = {PARSER_VERSION}")
        with tempfile.TemporaryDirectory() as state:
            undisturbed = muster.events("train", job, "--json", "--state", state)[-1]
        stop = muster.interrupt("train", job, "--json", after_step=120)
        muster.text("export", name, f"{name}.safetensors")
        models[name] = {
            "data": data,
            "from": stop,
            "to": undisturbed["step"],
            "predictions": muster.events("predict", name, data, "--json"),
            "undisturbed": {field: undisturbed[field] for field in HASHES},
        }
    pack(output / "models.tar.gz")
    write_json(output / "models.json", models)


def write_parts(folder: Path) -> None:
    """Write a job whose table has a repeated column name, and codes that are equal as numbers."""
    codes = ["1.1", "1.10", "2.5"]
    labels = [codes[row % 3] for row in range(120)]
    lengths = [row % 3 + row % 7 / 10 for row in range(120)]
    widths = [row % 5 / 2 for row in range(120)]
    table = pyarrow.table([lengths, widths, labels], names=["size", "size", "code"])
    pyarrow.parquet.write_table(table, folder / "parts.parquet")
    pyarrow.parquet.write_table(table.slice(0, 6).select([0, 1]), folder / "new-parts.parquet")
    job = folder / "parts.toml"
    shutil.copy(folder / "scans.toml", job)
    edit(job, 'name = "scans"', 'name = "parts"')
    edit(job, 'source = "scans"', 'source = "parts.parquet", label = "code"')


def write_orders(folder: Path) -> None:
    """Write a job whose table is in a code page, and has a category with enough values to be embedded."""
    rows = [f"Müller {row % 1100},{row % 7 / 2},{['früh', 'spät'][row % 7 > 2]}\n" for row in range(2200)]
    header = "customer,weight,arrival\n"
    (folder / "orders.csv").write_text(header + "".join(rows), encoding="cp1252")
    (folder / "new-orders.csv").write_text(header + "".join(rows[:6]), encoding="utf-8")
    job = folder / "orders.toml"
    shutil.copy(folder / "scans.toml", job)
    edit(job, 'name = "scans"', 'name = "orders"')
    data = 'source = "orders.csv", encoding = "windows-1252", label = "arrival", types = ["customer=category"]'
    edit(job, 'source = "scans"', data)


def edit(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text())
    if count != 1:
        sys.exit(f"error: {file.name} has {count} matches of {pattern}; expected one")
    file.write_text(text)


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def pack(archive: Path) -> None:
    with tarfile.open(archive, "w:gz") as file:
        file.add(ROOT, ROOT.name)


def write_json(file: Path, value: Json) -> None:
    file.write_text(json.dumps(value, sort_keys=True) + "\n")


if __name__ == "__main__":
    main()
