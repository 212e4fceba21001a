//! The `[program]` section of a job that runs a user's program.

use std::path::PathBuf;

use crate::job::choices::StateLocation;
use crate::job::key::{Affects, Key, Kind};
use crate::job::limits::MAX_SHARDS;

/// The values of [`ENV`].
pub const FRAMEWORKS: &[&str] = &["jax", "tensorflow", "mpi", "mxnet"];

crate::declare_keys! {
    /// The section's keys.
    pub KEYS:
    COMMAND: Vec<String> = Key::of(
        "program.command",
        Kind::TextList,
        "[\"python\", \"train.py\"]",
    )
    .affects(Affects::Steps)
    .about(
        "The program that each rank runs, and its arguments. It gets its rank the same way \
         as under torchrun.",
    );
    ADAPT: bool = Key::of("program.adapt", Kind::Flag, "true")
        .optional()
        .about(
            "Make the program's Transformers, TRL, Sentence Transformers or Lightning trainer fault \
             tolerant without changing its code, with the global batch of train.logical_shards processes \
             or else of the first submission's ranks; default: false.",
        );
    FOLDER: PathBuf = Key::of("program.folder", Kind::Path, "\".\"")
        .optional()
        .affects(Affects::Nothing)
        .about("The working directory; default: the directory of this file.");
    REQUIREMENTS: PathBuf = Key::of("program.requirements", Kind::Text, "\"requirements.txt\"")
        .optional()
        .affects(Affects::Steps)
        .about(
            "A requirements file or a uv project, relative to the program's folder, from which \
             each machine builds a virtual environment with uv; default: the worker's Python.",
        );
    VARIABLES: Vec<String> = Key::of("program.variables", Kind::TextList, "[\"DATA=/data\"]")
        .optional()
        .affects(Affects::Steps)
        .about("Environment variables, in addition to those of the worker that starts the program.");
    ENV: String = Key::choice("program.env", "framework", FRAMEWORKS, "\"jax\"")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "The framework whose distributed environment variables are set, in addition to \
             those of torchrun.",
        );
    THREADS: u32 = Key::integer("program.threads", 1, 4096, "1")
        .default_to_example()
        .affects(Affects::Steps)
        .about("The value of OMP_NUM_THREADS for each rank; with workers.per_node, unset by default.");
    RESTARTS: u32 = Key::integer("program.restarts", 0, 1_000_000, "3")
        .default_to_example()
        .affects(Affects::Nothing)
        .about(
            "How many times all ranks are restarted after one of them fails; the next failure \
             ends the job.",
        );
    SHUTDOWN_TIMEOUT_S: u64 = Key::integer("program.shutdown_timeout_s", 0, 86_400, "30")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Seconds that a torchrun script may take to exit after a signal, before it is \
             killed; default: 30.",
        );
    HANG_TIMEOUT: String = Key::of("program.hang_timeout", Kind::Text, "\"5m\"")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "How long ranks wait for a stuck rank, or \"off\". A torchrun script is then \
             restarted (default: only warn, after one minute). With muster.Run, that rank is \
             replaced (default: 30m; never less than 600 heartbeat timeouts).",
        );
    PRELOAD: Vec<String> = Key::of("program.preload", Kind::TextList, "[\"torch\"]")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Python modules to import once instead of at every start; default: torch, if \
             the script imports it.",
        );
    COPY_STATE: String = Key::choice(
        "program.copy_state",
        "program.copy_state policy",
        &["auto", "always", "never"],
        "\"auto\"",
    )
    .optional()
    .affects(Affects::Nothing)
    .about(
        "Whether ranks copy the state of muster.Run to undo a failed update and to write \
         checkpoints in the background; default: \"auto\", which with several ranks undoes \
         updates only up to 256 MiB.",
    );
    STATE_LOCATION: StateLocation = Key::choice(
        "program.state_location",
        "program.state_location",
        &["auto", "host", "device"],
        "\"auto\"",
    )
    .optional()
    .affects(Affects::Nothing)
    .about(
        "Where muster.Run keeps its state and gradients: \"device\" reduces over NCCL or gloo, \
         and \"host\" copies them to the rank in every step; default: \"auto\", which is \
         \"device\" on several GPUs.",
    );
    UNTIL_RANK_0_EXITS: bool = Key::of("program.until_rank_0_exits", Kind::Flag, "true")
        .optional()
        .affects(Affects::Nothing)
        .about("Stop a script's other ranks once rank 0 has succeeded; default: false.");
    IMAGE: String = Key::of("program.image", Kind::Text, "\"pytorch/pytorch:latest\"")
        .optional()
        .affects(Affects::Steps)
        .about(
            "A container image in which Apptainer runs the program. Submission replaces its tag \
             with a digest; default: no container.",
        );
    MOUNTS: Vec<String> = Key::of("program.mounts", Kind::TextList, "[\"/data:/data:ro\"]")
        .optional()
        .affects(Affects::Steps)
        .about("Paths of the worker's machine to mount in the image, as PATH[:TARGET][:ro].");
    GROUP_SIZE: u32 = Key::integer("program.group_size", 1, MAX_SHARDS as u64, "8")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Number of ranks in a replica group, for a muster.Run program that shards its model \
             (FSDP, tensor, pipeline or expert parallelism); default: each rank has the whole model.",
        );
    SHADOWS: bool = Key::of("program.shadows", Kind::Flag, "true")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Whether a lone replica group keeps copies of its state in host memory, so that \
             a failure costs no step; default: true.",
        );
    ELASTIC_GROUP: bool = Key::of("program.elastic_group", Kind::Flag, "false")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Whether a lone FSDP group shrinks, down to workers.min, if a member cannot be \
             replaced; default: false.",
        );
    STRICT_REDUCTION_ORDER: bool = Key::of("program.strict_reduction_order", Kind::Flag, "false")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Whether the job waits for other devices if no replica group sums in its original \
             order, so that results stay bitwise identical; default: false.",
        );
}
