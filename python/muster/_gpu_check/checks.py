"""The checks. Each returns a description of its result, or raises ``CheckFailed``."""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from muster._gpu_check.commands import CheckFailed, Commands, program

# GPT-2 needs this much memory and speed to fit, and to finish within minutes.
_GPT2_MEMORY_BYTES = 14 * 2**30
_GPT2_TERAFLOPS = 1.0
_TINY_GPT = ("--layers=1", "--heads=2", "--width=32", "--context=32", "--vocabulary=256")

_ON_GPU = {"DEVICE": "cuda"}
# NCCL rejects two ranks on one GPU, unless they pose as separate hosts.
_AS_SEPARATE_HOST = ("sh", "-c", 'NCCL_HOSTID=$$ exec "$@"', "sh")
_OVER_LOOPBACK = {"NCCL_NET": "Socket", "NCCL_SOCKET_IFNAME": "lo"}


@dataclass(frozen=True)
class Gpus:
    """The GPUs that PyTorch sees. The memory is that of the smallest, and the speed that of the first."""

    torch_version: str
    cuda_version: str | None
    names: list[str]
    memory_bytes: int
    teraflops: float

    @classmethod
    def find(cls, commands: Commands) -> "Gpus":
        output = commands.run(program("describe_gpus"))
        return cls(**json.loads(_find_one(r"^gpus (.*)", output, "the list of GPUs")))


@dataclass(frozen=True)
class Check:
    title: str
    run: Callable[[], str]
    min_gpus: int = 1


class Checks:
    """The checks for one machine, which share the results of their undisturbed runs."""

    def __init__(self, commands: Commands, gpus: Gpus) -> None:
        self._commands = commands
        self._num_gpus = len(gpus.names)
        self._fits_gpt2 = gpus.memory_bytes >= _GPT2_MEMORY_BYTES and gpus.teraflops >= _GPT2_TERAFLOPS
        self._size = () if self._fits_gpt2 else _TINY_GPT
        self._expected: dict[tuple[str, ...], str] = {}

    def all(self) -> list[Check]:
        # A sum of two terms has only one order, so neither of two groups can be left idle because of its topology.
        small_group = 2 if self._num_gpus >= 4 else 1
        return [
            Check("Three ranks on one GPU, with the state on the host", self._host_copy),
            Check("Three ranks on one GPU over NCCL, with a kill", self._device_state),
            Check("A sharded optimizer, with a kill", self._sharded_optimizer),
            Check("Two ranks on their own GPUs, with a kill", self._own_gpus, min_gpus=2),
            Check("Speed and memory", self._speed),
            Check(
                "FSDP2 on all GPUs, with two kills",
                partial(self._replica_groups, num_groups=1, size=self._num_gpus, kills=("program-3", "rank-6")),
                min_gpus=2,
            ),
            Check(
                "FSDP2 in two replica groups, with a kill",
                partial(self._replica_groups, num_groups=2, size=small_group, kills=("program-6",)),
                min_gpus=2,
            ),
        ]

    def _host_copy(self) -> str:
        return self._share_one_gpu("--state-location=host", kills=())

    def _device_state(self) -> str:
        return self._share_one_gpu("--state-location=device", kills=("program-12",))

    def _sharded_optimizer(self) -> str:
        return self._share_one_gpu("--shard-optimizer", kills=("program-12",), arguments=("--weights-only",))

    def _share_one_gpu(self, option: str, kills: Sequence[str], arguments: tuple[str, ...] = ()) -> str:
        expected = self._single_process_result(arguments)
        options = ["--nproc=3", "--shards=4", "--device=unmanaged", option]
        command = [*_AS_SEPARATE_HOST, *program("classifier", *arguments)]
        output = self._train(options, command, kills, _ON_GPU | _OVER_LOOPBACK)
        return _compare(_printed_hash(output), expected, "one process")

    def _own_gpus(self) -> str:
        expected = self._single_process_result(())
        options = ["--nproc=2", "--shards=4", "--device=cuda"]
        output = self._train(options, program("classifier"), ("program-12",), _ON_GPU)
        return _compare(_printed_hash(output), expected, "one process")

    def _single_process_result(self, arguments: tuple[str, ...]) -> str:
        if arguments not in self._expected:
            output = self._commands.run(program("classifier", *arguments), _ON_GPU)
            self._expected[arguments] = _printed_hash(output)
        return self._expected[arguments]

    def _speed(self) -> str:
        """Train a GPT with one rank per GPU, and the same batch per rank."""
        command = program("step_time", "--batch=4", "--warmup=10", "--steps=30", *self._size)
        ranks = f"--nproc={self._num_gpus}"
        reference = "DDP" if self._num_gpus > 1 else "plain PyTorch"
        options = [ranks, f"--shards={self._num_gpus}", "--device=cuda", "--state-location=device"]
        outputs = {
            reference: self._train([ranks, "--torchrun", "--max-restarts=0"], command),
            "Muster": self._train(options, [*command, "--muster"]),
            "Muster with --no-deterministic": self._train([*options, "--no-deterministic"], [*command, "--muster"]),
        }
        results = []
        for name, output in outputs.items():
            measured = json.loads(_find_one(r'(\{.*"step_ms".*\})', output, "the step time"))
            memory = f"{measured['peak_memory_mib']} + {measured['other_memory_mib']} MiB"
            results.append(f"{name} {measured['step_ms']:.1f} ms and {memory}")
        model = "GPT-2" if self._fits_gpt2 else "a tiny GPT, because the GPU is too small or slow for GPT-2"
        return f"median step, and memory per GPU (tensors + CUDA and NCCL), for {model}: {'; '.join(results)}"

    def _replica_groups(self, num_groups: int, size: int, kills: Sequence[str]) -> str:
        command = program("sharded_gpt", *self._size)
        options = [f"--group-size={size}", "--shards=2", "--device=cuda"]
        self._train([*options, f"--nproc={size}", "--no-shadows"], command)
        expected = self._final_hash()
        self._train([*options, f"--nproc={num_groups * size}"], command, kills)
        return _compare(self._final_hash(), expected, "one undisturbed group")

    def _train(
        self,
        options: Sequence[str],
        command: Sequence[str],
        kills: Sequence[str] = (),
        variables: dict[str, str] | None = None,
    ) -> str:
        """Run a new job, which must survive its kills without repeating a step. Return its output."""
        markers = [self._commands.folder / f"kill-{kill}" for kill in kills]
        for marker in markers:
            marker.touch()
        try:
            arguments = ["run", "--fresh", "--name=check", *options, "--", *command]
            output = self._commands.muster(*arguments, variables=variables)
            if any(marker.exists() for marker in markers):
                raise CheckFailed("a planned kill did not happen")
        finally:
            for marker in markers:
                marker.unlink(missing_ok=True)
        if "falling back" in output:
            raise CheckFailed("the job fell back to a checkpoint")
        if "copied to the host" in output:
            raise CheckFailed("the ranks could not use NCCL, and copied their gradients to the host")
        return output

    def _final_hash(self) -> str:
        """Return the hashes of the last job's parameters and samples."""
        events = self._commands.muster("logs", "check", "--local", "--events")
        self._commands.transcript.pop()
        ends = [json.loads(line) for line in events.splitlines() if '"event":"finished"' in line]
        if not ends or not ends[-1]["arena_hash"]:
            raise CheckFailed("the job has reported no hash of its parameters")
        return f"{ends[-1]['arena_hash'][:12]}/{ends[-1]['trace'][:12]}"


def _printed_hash(output: str) -> str:
    return _find_one(r"^(?:\[\d+\] )?bits ([0-9a-f]{12})", output, "the hash of the result")


def _find_one(pattern: str, output: str, subject: str) -> str:
    found = set(re.findall(pattern, output, re.MULTILINE))
    if len(found) != 1:
        raise CheckFailed(f"the program printed {len(found)} values for {subject}, instead of one")
    return found.pop()


def _compare(result: str, expected: str, reference: str) -> str:
    if result != expected:
        raise CheckFailed(f"the result {result} differs from that of {reference}, {expected}")
    return f"bitwise identical to {reference}"
