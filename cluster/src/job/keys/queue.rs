//! The `[queue]` section: when and where a job may run.

use crate::job::key::{Key, Kind};
use crate::job::limits::MAX_ARRAY_SIZE;

crate::declare_keys! {
    /// The section's keys. None of them affects the results.
    pub KEYS:
    PRIORITY: String = Key::of("queue.priority", Kind::TextOrNumber, "10")
        .optional()
        .about(
            "Priority from -1000 to 1000; a job goes before, shrinks and suspends jobs with a lower \
             one; default: 0.",
        );
    TEAM: String = Key::of("queue.team", Kind::Text, "\"vision\"")
        .optional()
        .about("Team whose quota and fair share the job uses; default: the user's team.");
    TIME_LIMIT: String = Key::of("queue.time_limit", Kind::Text, "\"2h\"")
        .optional()
        .about(
            "Running time after which the job saves a checkpoint and stops; enables backfill; default: \
             no limit.",
        );
    AFTER: Vec<String> = Key::of("queue.after", Kind::TextList, "[\"prepare\"]")
        .optional()
        .about("Jobs that must complete before this job starts.");
    AFTER_FAILURE: Vec<String> = Key::of("queue.after_failure", Kind::TextList, "[\"first-try\"]")
        .optional()
        .about("Jobs that must end without completing before this job starts.");
    AFTER_ANY: Vec<String> = Key::of("queue.after_any", Kind::TextList, "[\"nightly\"]")
        .optional()
        .about("Jobs that must end, in any way, before this job starts.");
    LABELS: Vec<String> = Key::of("queue.labels", Kind::TextList, "[\"zone=east\"]")
        .optional()
        .about("Labels that the job's workers must have (see `muster worker --label`).");
    GPU_MODEL: String = Key::of("queue.gpu_model", Kind::Text, "\"H100\"")
        .optional()
        .about("Text that the model name of the job's GPUs must contain, ignoring case.");
    HOLD: bool = Key::of("queue.hold", Kind::Flag, "false")
        .default_to_example()
        .about("Keep the job in the queue until `muster release`.");
    ARRAY: String = Key::of("queue.array", Kind::Text, "\"sweep\"")
        .optional()
        .about("Name of the job array that the job belongs to; set by `muster submit --array`.");
    ARRAY_LIMIT: u32 = Key::integer("queue.array_limit", 1, MAX_ARRAY_SIZE as u64, "4")
        .optional()
        .about("Maximum number of the array's jobs that run at the same time.");
}
