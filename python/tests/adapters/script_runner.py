"""Runs training scripts in a plain process or on ranks, with the kills that ``kills`` plans."""

import json
import os
import socket
import subprocess
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from launcher import MUSTER, final_hashes, with_default_detect
from warm_python import warm_python

TIMEOUT_S = 240


@dataclass(frozen=True)
class RunResult:
    """The exit code and output of a run, the number of kills that happened, and its final hashes."""

    code: int
    output: str
    num_kills: int
    hashes: tuple[str, str] | None

    def events(self, name):
        """Return the events with this name, from a run with ``--json``."""
        events = (json.loads(line) for line in self.output.splitlines() if line.startswith('{"'))
        return [event for event in events if event["event"] == name]

    def steps(self, name):
        return [event["step"] for event in self.events(name)]


class ScriptRunner:
    """Runs scripts with ``modules`` imported. They must not include ``muster``, which reads variables on import."""

    def __init__(self, *modules):
        self._modules = modules

    def bench(self, folder, arguments, options):
        """Measure steps 3 and 4 of a script with ``muster bench OPTIONS``, and return the report."""
        program = [warm_python(*self._modules), *map(str, arguments)]
        command = [MUSTER, "bench", "--json", "--warmup=2", "--steps=2", *options, "--", *program]
        result = subprocess.run(command, cwd=folder, capture_output=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result.stderr.decode()
        return json.loads(result.stdout)

    def run(self, folder, arguments, ranks=0, options=(), kills=(), **variables):
        """Run a script in ``folder``: in a plain process, or with ``muster run --nproc RANKS OPTIONS``.

        If ``ranks`` is a list, each entry is for a simulated machine: a launcher with its own loopback address, whose
        number is in ``MACHINE``. The result then has the first launcher's exit code, and the output of all.
        """
        Path(folder).mkdir(parents=True, exist_ok=True)
        command = [warm_python(*self._modules), *map(str, arguments)]
        launcher = ["sh", "-c", 'export KILLS_LAUNCHER_PID=$$; exec "$@"', "sh", MUSTER]
        runs = [with_default_detect("run", "--name", "job", *own, *options) for own in _launchers(ranks)]
        commands = [[*launcher, *run, "--", *command] for run in runs]
        with tempfile.TemporaryDirectory() as markers, tempfile.TemporaryFile("w+", errors="replace") as log:
            environment = {
                **os.environ,
                "MUSTER_STATE": str(Path(folder, "state")),
                "KILLS": json.dumps(list(kills)),
                "KILLS_FOLDER": markers,
                **variables,
            }
            processes = [
                subprocess.Popen(own, cwd=folder, env=environment | {"MACHINE": str(number)}, stdout=log, stderr=log)
                for number, own in enumerate(commands or [command])
            ]
            with suppress(subprocess.TimeoutExpired):
                for process in processes:
                    process.wait(TIMEOUT_S)
            code = processes[0].poll()
            for process in processes:
                process.kill()
                process.wait()
            log.seek(0)
            output = log.read()
            assert code is not None, f"the run did not end within {TIMEOUT_S} s:\n{output}"
            return RunResult(code, output, len(os.listdir(markers)), final_hashes(Path(folder)))


def _launchers(ranks):
    """Return the options of each launcher."""
    if not isinstance(ranks, list):
        return [["--nproc", str(ranks)]] if ranks else []
    with socket.create_server(("127.0.0.1", 0)) as free:
        shared = [f"--nnodes={len(ranks)}", f"--master-port={free.getsockname()[1]}"]
    return [
        [*shared, f"--node-rank={number}", f"--local-addr=127.0.0.{number + 1}", f"--nproc={count}"]
        for number, count in enumerate(ranks)
    ]
