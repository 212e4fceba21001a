"""Runs torchtitan's usual command on the stand-in's GPUs, with and without Muster."""

import atexit
import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from pathlib import Path

from launcher import MUSTER

PROGRAMS = Path(__file__).with_name("programs")
PROGRAM = ["-m", "torchtitan.train", "--module", "recipe", "--config"]
# Muster starts the processes itself, so this equals the command with torchrun, and saves an import of PyTorch.
TRAIN = ["python", *PROGRAM, "training"]
# Importing these takes most of the time of a restart.
PRELOAD = [f"--preload={name}" for name in ("torch", "torch._dynamo", "datasets", "grain", "renderers")]
TIMEOUT_S = 900
# Several ranks that import torchtitan stall a small machine for seconds.
DETECT = "--detect-ms=20000"
# Groups add their gradients in another order than NCCL. One update changes a weight by about 8e-4.
ROUNDING = 2e-5


@dataclass(frozen=True)
class Options:
    """The settings of ``programs/recipe.py``. A job saves every fourth step, and validates step 1 and every second."""

    model: str = "llama"
    num_layers: int = 2
    num_steps: int = 8
    # Micro-batches have 64 tokens, so that most layouts accumulate gradients.
    tokens_per_step: int = 256
    dtype: str = "float32"
    parallelism: dict = field(default_factory=dict)
    checkpointer: dict = field(default_factory=dict)
    is_streaming: bool = False
    compiles: bool = False
    has_graphs: bool = False
    watches_buckets: bool = False


HSDP = Options(tokens_per_step=512, parallelism={"data_parallel_replicate_degree": 2})


def kill(point, step, **options):
    return {"point": point, "step": step, "only_first": False, "whole_rank": False, **options}


def torchrun(num_ranks, config="training"):
    options = ["--rdzv_backend=c10d", "--rdzv_endpoint=localhost:0", "--local-ranks-filter=0", "--role=rank", "--tee=3"]
    return ["torchrun", f"--nproc_per_node={num_ranks}", *options, *PROGRAM, config]


def adapt(num_ranks, group_size, options=()):
    sizes = [f"--nproc={num_ranks}", f"--group-size={group_size}"]
    return [MUSTER, "run", "--name=job", DETECT, "--adapt", *sizes, *options, "--"]


class Job:
    """A folder with the recipe, in which torchtitan writes ``outputs``."""

    def __init__(self, folder, options, kills=()):
        self.folder = folder
        self.options = options
        self.kills = kills
        shutil.copytree(PROGRAMS, folder, dirs_exist_ok=True)
        (folder / ".kills").mkdir(exist_ok=True)

    def variables(self):
        return {
            "PATH": os.pathsep.join([os.path.dirname(os.environ["LIBRARIES_PYTHON"]), os.environ["PATH"]]),
            "PYTHONPATH": os.environ["PYTHONPATH"],
            "HF_HOME": str(shared_folder() / "cache"),
            "XDG_CONFIG_HOME": str(self.folder / ".config"),
            "OPTIONS": json.dumps(asdict(self.options) | {"data": str(_data())}),
            "TRACE": str(self.folder / ".trace"),
            "KILLS": json.dumps(self.kills),
            "KILLS_FOLDER": str(self.folder / ".kills"),
        }

    def environment(self):
        return os.environ | self.variables() | {"MUSTER_STATE": str(self.folder / ".state")}

    def run(self, *command, code=0, **variables):
        """Run a command in the job's folder, and return its output."""
        path = self.folder / ".log"
        with open(path, "w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            environment = self.environment() | variables
            result = subprocess.run(command, cwd=self.folder, env=environment, timeout=TIMEOUT_S, **streams)
        output = path.read_text(errors="replace")
        assert result.returncode == code, output[-10_000:]
        assert "falling back" not in output, output
        return output

    def train(self, num_ranks, group_size):
        output = self.run(*adapt(num_ranks, group_size, PRELOAD), *TRAIN)
        assert self.num_kills() == len(self.kills), output[-10_000:]
        return output

    def num_kills(self):
        return len(os.listdir(self.folder / ".kills"))

    def trace(self, *events):
        path = self.folder / ".trace"
        # The text after the last newline is still being written.
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [entry for entry in map(json.loads, lines) if entry["event"] in events]

    def checkpoint(self, step):
        return self.folder / f"outputs/checkpoint/step-{step}"


@cache
def shared_folder():
    folder = tempfile.mkdtemp(prefix="titan-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder)


def stock(options, num_ranks):
    """Return a finished job without Muster."""
    return _reference(options, torchrun(num_ranks))


def undisturbed(options, num_ranks, group_size):
    """Return a finished job under Muster."""
    return _reference(options, [*adapt(num_ranks, group_size), *TRAIN])


def seeded(options):
    """Make the initial weights independent of the layout."""
    job = _reference(Options(model=options.model, num_layers=options.num_layers), torchrun(1, config="seed"))
    return replace(options, checkpointer=options.checkpointer | {"initial_load_path": str(job.checkpoint(0))})


def _reference(options, command):
    """Run a job once for all tests."""
    folder = shared_folder() / hashlib.sha256(repr((options, command)).encode()).hexdigest()[:16]
    if (folder / ".finished").exists():
        return Job(folder, options)
    shutil.rmtree(folder, ignore_errors=True)
    job = Job(folder, options)
    job.run(*command)
    (folder / ".finished").touch()
    return job


@cache
def _data():
    folder = shared_folder() / "data"
    if not folder.exists():
        folder.mkdir()
        subprocess.run([os.environ["LIBRARIES_PYTHON"], PROGRAMS / "write_data.py"], cwd=folder, check=True)
    return folder
