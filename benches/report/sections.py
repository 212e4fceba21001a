"""The benchmarks with their sizes and rounds, most important first."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Section:
    """A benchmark whose output is one block of the page.

    Attributes:
        command: Runs in the repository's root. The words `muster`, `muster-bench` and `python` stand for the binaries
            under test and for this interpreter.
        peers: The other software that the benchmark needs, as named in `machine.py`.
        tunes_allocator: Whether to export Muster's allocator settings, for a benchmark that does not pass them to its
            peer itself.
    """

    name: str
    command: str
    peers: tuple[str, ...] = ()
    tunes_allocator: bool = False


TORCH = ("PyTorch",)
TRAINER = (*TORCH, "Transformers", "Accelerate", "PEFT")
MPI = ("Open MPI",)
FINETUNING = "python benches/finetuning.py muster"

SECTIONS = (
    Section("finetuning-speed", "python benches/finetuning_speed.py muster", TRAINER),
    Section("finetuning-profile", "python benches/breakdown.py muster full lora", TRAINER),
    Section(
        "loop-profile",
        "python benches/breakdown.py muster mlp lora-loop sentence-transformers",
        (*TRAINER, "Sentence Transformers"),
    ),
    Section("evaluation", "python benches/evaluation.py muster", (*TORCH, "Accelerate")),
    Section("startup", "python benches/startup.py muster", TORCH),
    Section("frameworks", "python benches/frameworks.py muster", (*TRAINER, "TRL", "Sentence Transformers")),
    Section("small-models", "python benches/small_models.py muster", TORCH),
    Section("one-rank", "python benches/one_rank.py muster", TORCH),
    Section("network", "python -m benches.network muster", TRAINER),
    Section("network-counts", "python -m benches.network.counts muster-bench", TORCH),
    Section("survivors", "python benches/survivors.py muster 3", TORCH),
    Section("restarts", "python benches/restarts.py muster 30 3", TORCH),
    Section("all-reduce", "muster-bench peers 9 reductions", MPI, tunes_allocator=True),
    Section("all-reduce-large", "muster-bench peers 3 large", MPI, tunes_allocator=True),
    Section("faults", "muster-bench faults 50 '0.3 s'"),
    Section("pause", "muster-bench pause 30"),
    Section("overhead", "muster-bench overhead 3"),
    Section("scale", "muster-bench scale 3"),
    Section("scale-kills", "muster-bench scale-kills 10 256"),
    Section("queue-pass", "muster-bench queue-pass 11"),
    Section("failover", "muster-bench control failover 9", ("etcd",)),
    Section("commits", "muster-bench control commits 3", ("etcd",)),
    Section("schedulers", "python -m benches.schedulers muster 3", ("Slurm",)),
    Section("built-in-models", "muster-bench peers 3 steps", TORCH, tunes_allocator=True),
    Section("finetuning-memory", f"{FINETUNING} memory --api trainer --method full --steps 3 --rounds 1", TRAINER),
    Section("device-memory", "python benches/device_memory.py", TORCH),
    Section("finetuning-pause", f"{FINETUNING} pause --api loop --method full --steps 6", TRAINER),
    Section(
        "finetuning-device", f"{FINETUNING} both --method full --steps 15 --rounds 1 --state-location device", TRAINER
    ),
    Section("recording", "python benches/recording.py muster", TRAINER),
    Section("batches", "python benches/batches.py --steps 30 --rounds 3", TORCH),
    Section("checkpoints", "python benches/checkpoints.py muster", TORCH),
    Section("groups-speed", "python benches/groups.py muster speed", TORCH),
    Section("groups-recovery", "python benches/groups.py muster recovery --rounds 3", TORCH),
    Section("memory", "muster-bench memory"),
    Section("encryption", "muster-bench peers 3 encryption"),
    Section("stop", "muster-bench stop 1000"),
    Section("examples", "python benches/start.py muster 3"),
    Section("protocol", "python benches/protocol.py muster 2", TORCH),
    Section("join", "muster-bench join 1000"),
    Section("all-reduce-hosts", "muster-bench peers 3 hosts", MPI, tunes_allocator=True),
    Section("buckets", "sh tests/s3/with-seaweedfs.sh python benches/buckets.py muster 500 3", ("rclone", "SeaweedFS")),
    Section("workers", "muster-bench control workers"),
    Section("secure-commits", "muster-bench control --secure commits 3"),
    Section("inference", "python benches/models/speed.py muster 3", TORCH, tunes_allocator=True),
    Section("pipeline", "python benches/partitions/pipeline.py muster 3", TORCH, tunes_allocator=True),
)
