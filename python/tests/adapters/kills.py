"""Runs training scripts in a plain process or on ranks, and kills them at seeded points.

Importing a framework takes seconds, so one server imports it and forks for each start of a script. Muster starts a
small client instead, and if either the client or the forked process exits, so does the other.

In a test:

    with ForkServer("torch", "transformers.trainer") as server:
        outcome = server.run(folder, ["script.py"], ranks=2, kills=plan(seed, {"forward": 20, "save": 15}))

In the script:

    kill_point("forward", step, is_first)
"""

import gc
import importlib
import json
import os
import random
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
import warnings
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

MUSTER = os.environ.get("MUSTER")
TIMEOUT_S = 240

_PACKAGE = str(Path(__file__).resolve().parents[2])
# A rank sets these for its program, but they take effect only when an interpreter starts.
_START_VARIABLES = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "PYTHONHASHSEED": "0", "PYTHONUNBUFFERED": "1"}


def seeds(default):
    """Return the range of seeds in ``KILL_SEEDS``, such as ``0:50``, or else the first ``default`` seeds."""
    return range(*map(int, os.environ.get("KILL_SEEDS", f"0:{default}").split(":")))


def plan(seed, last_steps, count=3):
    """Choose random kills. ``last_steps`` maps each kill point to the last step that is sure to reach it."""
    generator = random.Random(seed)
    return [
        {
            "point": point,
            "step": generator.randint(1, last_steps[point]),
            "only_first": generator.random() < 0.5,
            "whole_rank": generator.random() < 0.3,
        }
        for point in generator.choices(sorted(last_steps), k=count)
    ]


def kill_point(point, step, is_first=True):
    """Perform a planned kill of this process or its rank, if one is due. Each happens once in a run."""
    for number, kill in enumerate(json.loads(os.environ.get("KILLS", "[]"))):
        if kill["point"] == point and step >= kill["step"] and (is_first or not kill["only_first"]):
            try:
                (marker := Path(os.environ["KILLS_FOLDER"], f"kill-{number}")).touch(exist_ok=False)
            except FileExistsError:
                continue
            print(f"KILL {kill} at step {step}", flush=True)
            if kill.get("silent"):
                # The peers notice nothing but missing data, as when a machine loses power.
                marker.write_text(str(os.getpid()))
                os.kill(int(os.environ["KILLS_RANK_PID"]), signal.SIGSTOP)
                signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
            if kill.get("whole_machine"):
                _kill_machine(int(os.environ["KILLS_RANK_PID"]), with_launcher=kill["with_launcher"])
            elif kill["whole_rank"]:
                os.kill(int(os.environ["KILLS_RANK_PID"]), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)


def _children(pid):
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        # The thread may have exited.
        with suppress(OSError):
            yield from map(int, children.read_text().split())


def _kill_machine(rank, with_launcher):
    """Kill all ranks of this rank's launcher. The first launcher runs the coordinator, and so is always spared."""
    launcher = int(os.environ["KILLS_LAUNCHER_PID"])
    daemons = list(_children(launcher))
    pids = [launcher, *daemons] if with_launcher and os.environ["MACHINE"] != "0" else []
    pids += [pid for daemon in daemons for pid in _children(daemon)]
    # This process exits with its own rank.
    for pid in sorted(pids, key=lambda pid: pid == rank):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@dataclass(frozen=True)
class RunResult:
    """The exit code and output of a run, and the number of kills that happened."""

    code: int
    output: str
    num_kills: int

    def events(self, name):
        """Return the events with this name, from a run with ``--json``."""
        events = (json.loads(line) for line in self.output.splitlines() if line.startswith('{"'))
        return [event for event in events if event["event"] == name]

    def steps(self, name):
        return [event["step"] for event in self.events(name)]


class ForkServer:
    """A process that has imported ``modules``. They must not include ``muster``, which reads variables on import."""

    def __init__(self, *modules):
        self._folder = tempfile.TemporaryDirectory()
        self._address = os.path.join(self._folder.name, "socket")
        paths = os.pathsep.join(filter(None, [_PACKAGE, os.environ.get("PYTHONPATH")]))
        self._environment = {**os.environ, **_START_VARIABLES, "PYTHONPATH": paths}
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(self._address)
            listener.listen()
            command = [sys.executable, __file__, "serve", str(listener.fileno()), *modules]
            self._process = subprocess.Popen(command, env=self._environment, pass_fds=[listener.fileno()])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._process.kill()
        self._process.wait()
        self._folder.cleanup()

    def bench(self, folder, arguments, options):
        """Measure steps 3 and 4 of a script with ``muster bench OPTIONS``, and return the report."""
        program = [sys.executable, "-S", __file__, "start", self._address, *map(str, arguments)]
        command = [MUSTER, "bench", "--json", "--warmup=2", "--steps=2", *options, "--", *program]
        result = subprocess.run(command, cwd=folder, env=self._environment, capture_output=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result.stderr.decode()
        return json.loads(result.stdout)

    def run(self, folder, arguments, ranks=0, options=(), kills=(), **variables):
        """Run a script in ``folder``: in a plain process, or with ``muster run --nproc RANKS OPTIONS``.

        If ``ranks`` is a list, each entry is for a simulated machine: a launcher with its own loopback address, whose
        number is in ``MACHINE``. The result then has the first launcher's exit code, and the output of all.
        """
        Path(folder).mkdir(parents=True, exist_ok=True)
        command = [sys.executable, "-S", __file__, "start", self._address, *map(str, arguments)]
        launcher = ["sh", "-c", 'export KILLS_LAUNCHER_PID=$$; exec "$@"', "sh", MUSTER, "run", "--name", "job"]
        commands = [[*launcher, *own, *options, "--", *command] for own in _launchers(ranks)]
        with tempfile.TemporaryDirectory() as markers, tempfile.TemporaryFile("w+", errors="replace") as log:
            environment = {
                **self._environment,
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
            for process in processes:
                process.kill()
                process.wait()
            # A stopped process cannot notice that its client has exited.
            for pid in filter(None, map(Path.read_text, Path(markers).iterdir())):
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            log.seek(0)
            return RunResult(processes[0].returncode, log.read(), len(os.listdir(markers)))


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


def _start(address, arguments):
    """Have the server run a script with this process's output and environment, and exit with the script's code."""
    variables = dict(os.environ)
    if "MUSTER_PROGRAM" in variables:
        # This process's parent is a supervisor (the keeper), whose parent is the rank.
        variables["KILLS_RANK_PID"] = Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1]
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        socket.send_fds(connection, [b"\n"], [1, 2])
        connection.sendall(json.dumps([arguments, variables, os.getcwd()]).encode() + b"\n")
        code = connection.recv(1)
    if not code:
        os.kill(os.getpid(), signal.SIGKILL)
    sys.exit(code[0])


def _serve(descriptor, modules):
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    import torch

    # Creating the first optimizer imports about as much as torch itself.
    torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.1)
    # Otherwise, garbage collection in a child would touch, and so copy, every object of the imported modules.
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(fileno=descriptor) as listener:
        while True:
            connection, _ = listener.accept()
            # Forking is safe: the only other threads are idle ones in native libraries, such as Arrow's allocator.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)
                is_child = not os.fork()
            if is_child:
                break
            connection.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _run_script(connection)


def _run_script(connection):
    os.setpgid(0, 0)
    _, streams, _, _ = socket.recv_fds(connection, 1, 2)
    for number, stream in enumerate(streams, 1):
        os.dup2(stream, number)
    with connection.makefile("rb") as reader:
        sys.argv, variables, folder = json.loads(reader.readline())
    os.environ.update(variables)
    os.chdir(folder)
    # The client notices a kill only if no loader process keeps the connection open.
    os.register_at_fork(after_in_child=connection.close)

    def exit_with_client():
        connection.recv(1)
        os.killpg(0, signal.SIGKILL)

    def report_exit(code):
        if os.getpid() != script_pid:
            exit_at_once(code)
        connection.sendall(bytes([code]))
        os.killpg(0, signal.SIGKILL)

    # The client would take an unreported exit for a kill.
    script_pid, exit_at_once, os._exit = os.getpid(), os._exit, report_exit
    threading.Thread(target=exit_with_client, daemon=True).start()
    code = 0
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as error:
        if isinstance(error.code, str):
            print(error.code, file=sys.stderr)
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException:
        traceback.print_exc()
        code = 1
    report_exit(code)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        _serve(int(sys.argv[2]), sys.argv[3:])
    else:
        _start(sys.argv[2], sys.argv[3:])
