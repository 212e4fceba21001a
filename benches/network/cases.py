"""The rows of the table: what is trained, and which two jobs are compared."""

from dataclasses import dataclass, replace
from typing import Literal

DEVICE = "--state-location=device"
# The number of shards in the rows that have more shards than ranks.
MANY_SHARDS = 8


@dataclass(frozen=True)
class Workload:
    """A model on some machines. The jobs of one workload take turns."""

    num_hosts: int = 2
    ranks_per_host: int = 1
    api: Literal["loop", "trainer", "fsdp"] = "loop"
    # With FSDP2, the number of ranks across which the model is sharded.
    group_size: int = 0
    dtype: Literal["float32", "bfloat16"] = "float32"
    num_parameters: int = 2 << 20
    # Both systems' buckets are this many times smaller, so that the model has as many as a larger one.
    bucket_divisor: int = 32
    batch_size: int = 48
    # The time of all backward passes of a rank in a step. The forward passes take half of it.
    backward_s: float = 1.2
    latency_ms: float = 0

    @property
    def num_ranks(self) -> int:
        return self.num_hosts * self.ranks_per_host

    @property
    def state_bytes(self) -> int:
        """The size of the float32 parameters, and of AdamW's two moments."""
        return 3 * 4 * self.num_parameters

    @property
    def ring_bytes(self) -> float:
        """The bytes that each machine sends in a ring all-reduce of float32 gradients."""
        return 2 * (self.num_hosts - 1) / self.num_hosts * 4 * self.num_parameters


@dataclass(frozen=True)
class Launch:
    """A way to run a workload."""

    # The options of `muster run`, or None for torchrun.
    options: tuple[str, ...] | None = None
    # The number of micro-batches per rank and step.
    num_micro_batches: int = 1
    # The number of ranks that the last machine lacks.
    num_missing: int = 0
    # The untimed steps after a change of the links' speed, in which Muster measures them.
    num_settling_steps: int = 0


@dataclass(frozen=True)
class Row:
    title: str
    workload: Workload
    muster: Launch
    baseline_title: str = "DDP"
    # None stands for the calculated time of the best assignment of shards.
    baseline: Launch | None = Launch()


def muster(*options: str, num_micro_batches: int = 1) -> Launch:
    return Launch(options, num_micro_batches)


def _device_state(title: str, workload: Workload, *options: str) -> Row:
    return Row(title, workload, muster(DEVICE, *options))


_BFLOAT16 = Workload(dtype="bfloat16")
_THREE_HOSTS = Workload(num_hosts=3)
_MANY_SHARDS = f"--shards={MANY_SHARDS}"
_FOUR_PASSES = muster(DEVICE, _MANY_SHARDS, num_micro_batches=4)
_ACCUMULATING = muster(DEVICE, "--adapt", num_micro_batches=2)
_EIGHT_RANKS = muster(DEVICE, "--shards=8")

# The rows by the names that select them on the command line.
ROWS = {
    "default": Row("no options: host state, 2 hosts", Workload(), muster()),
    "device": _device_state("device state, 2 hosts", Workload()),
    "three-hosts": _device_state("the same, 3 hosts", _THREE_HOSTS),
    "four-hosts": _device_state("the same, 4 hosts", Workload(num_hosts=4)),
    "unscaled": _device_state("unscaled buckets", Workload(num_parameters=32 << 20, bucket_divisor=1, backward_s=2.4)),
    "latency": _device_state("1 ms of latency", Workload(latency_ms=1)),
    "adapt": Row("`--adapt`, 2 micro-batches", Workload(api="trainer"), _ACCUMULATING, baseline=Launch(None, 2)),
    "shards": Row("8 shards, 2 hosts", Workload(), _FOUR_PASSES, "DDP, 4 micro-batches", Launch(None, 4)),
    "shards-plain": Row("8 shards, 2 hosts", Workload(), _FOUR_PASSES),
    "shards-host": Row("8 shards, host state", Workload(), muster(_MANY_SHARDS, num_micro_batches=4)),
    "uneven": Row(
        "8 shards, 3 hosts",
        _THREE_HOSTS,
        replace(muster(DEVICE, _MANY_SHARDS), num_settling_steps=20),
        "best assignment, calculated",
        baseline=None,
    ),
    "bfloat16": _device_state("bfloat16, master weights", _BFLOAT16),
    "pure-bfloat16": _device_state("bfloat16 without them", _BFLOAT16, "--set=train.master_weights=false"),
    "missing": Row(
        "7 of 8 ranks on 2 hosts",
        Workload(ranks_per_host=4),
        replace(_EIGHT_RANKS, num_missing=1),
        "Muster, all ranks",
        _EIGHT_RANKS,
    ),
    "group": Row(
        "one group on 2 hosts",
        Workload(api="fsdp", group_size=2),
        replace(muster("--group-size=2", "--shards=1"), num_settling_steps=1),
        "FSDP2",
    ),
    "groups": Row(
        "a group on each of 2 hosts",
        Workload(api="fsdp", ranks_per_host=2, group_size=2),
        muster("--group-size=2", "--shards=2"),
        "HSDP",
    ),
}
