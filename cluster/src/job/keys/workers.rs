//! The `[workers]` section: the number of ranks, their devices and their requests.

use crate::device::DeviceSpec;
use crate::job::choices::{Partition, Redundancy};
use crate::job::key::{Key, Kind};
use crate::job::limits::{MAX_GPUS_PER_PROCESS, MAX_SHARDS, MAX_STAGES};

crate::declare_keys! {
    /// The section's keys. None of them affects the results.
    pub KEYS:
    MIN: u32 = Key::integer("workers.min", 1, MAX_SHARDS as u64, "1")
        .default_to_example()
        .about("Minimum number of ranks; the job is elastic between min and max.");
    MAX: u32 = Key::integer("workers.max", 1, MAX_SHARDS as u64, "8")
        .optional()
        .about("Maximum number of data parallel or pipeline ranks; default: logical_shards.");
    SPARES: u32 = Key::integer("workers.spares", 0, MAX_SHARDS as u64, "0")
        .default_to_example()
        .about("Number of hot spares: extra processes kept ready to replace failed ranks.");
    REDUNDANCY: Redundancy = Key::choice(
        "workers.redundancy",
        "redundancy",
        &Redundancy::NAMES,
        "\"full\"",
    )
    .default_to_example()
    .about(
        "Optimizer state sharding (like ZeRO-1): \"full\" replicates the state on all \
         ranks, \"shadow\" stores each segment on two and \"none\" on one; default: \
         \"shadow\" if the model is partitioned.",
    );
    PARTITION: Partition = Key::choice(
        "workers.partition",
        "partition",
        &Partition::NAMES,
        "\"whole\"",
    )
    .default_to_example()
    .about(
        "Parallelism: \"whole\" replicates the model on each rank (data parallel), \
         \"segments\" shards the parameters and fetches them layer by layer (like ZeRO-3 \
         or FSDP), \"stages\" is pipeline parallel, and \"auto\" picks the fastest that \
         fits in memory.",
    );
    STAGES: u32 = Key::integer("workers.stages", 1, MAX_STAGES as u64, "2")
        .optional()
        .about(
            "Number of pipeline stages (ranks per pipeline) with partition = \"stages\"; \
             default: the fastest.",
        );
    DEVICE: DeviceSpec = Key::of("workers.device", Kind::Device, "\"cpu\"")
        .default_to_example()
        .about(
            "Device of each rank: \"cpu\", \"cuda\" (any GPU), \"cuda:N\" (GPU N of each \
             worker) or \"auto\" (GPUs if the cluster has enough).",
        );
    ENCRYPT: bool = Key::of("workers.encrypt", Kind::Flag, "false")
        .default_to_example()
        .about(
            "Encrypt the TCP connections between ranks, and avoid NCCL between machines; a \
             torchrun-style script's own connections stay unencrypted.",
        );
    CPUS: String = Key::of("workers.cpus", Kind::TextOrNumber, "2")
        .optional()
        .about("CPUs reserved for each rank, such as 0.5 or 4; default: the policy's, or none.");
    MEMORY: String = Key::of("workers.memory", Kind::Text, "\"4GiB\"")
        .optional()
        .about("Memory reserved for each rank, and its limit; default: the policy's, or none.");
    GPUS: u32 = Key::integer("workers.gpus", 0, MAX_GPUS_PER_PROCESS as u64, "1")
        .optional()
        .about("GPUs of each process: 0 hides all GPUs, and more implies device = \"cuda\".");
    SINGLE_MACHINE: bool = Key::of("workers.single_machine", Kind::Flag, "true")
        .optional()
        .about("Run all ranks on one machine; default: false.");
    PER_NODE: bool = Key::of("workers.per_node", Kind::Flag, "true")
        .optional()
        .about(
            "Start a program once on each machine, without torchrun's variables for ranks; min and max \
             then count machines; default: false.",
        );
    EXCLUDE: Vec<String> = Key::of("workers.exclude", Kind::TextList, "[\"worker-3\"]")
        .optional()
        .about("Workers that the job must not use.");
}
