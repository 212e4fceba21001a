//! The `[checkpoint]` section: where and how often a job saves its state.

use std::path::PathBuf;

use crate::job::key::{Key, Kind};
use crate::job::limits::MAX_STEPS;

crate::declare_keys! {
    /// The section's keys. None of them affects the results.
    pub KEYS:
    FOLDER: PathBuf = Key::of("checkpoint.folder", Kind::Path, "\"checkpoints\"")
        .optional()
        .about(
            "Checkpoint folder, relative to this file, or a URL such as s3://bucket/runs, with one \
             subfolder per job; default: inside the state folder.",
        );
    EVERY: String = Key::of("checkpoint.every", Kind::TextOrNumber, "\"5m\"")
        .optional()
        .about(
            "Checkpoint interval, as a duration or a number of steps; a checkpoint is also saved at \
             the end; default: \"5m\", or the interval that a resumed job had.",
        );
    EVERY_STEPS: u64 = Key::integer("checkpoint.every_steps", 1, MAX_STEPS, "100")
        .optional()
        .about("Checkpoint interval in steps; an alternative to every.");
    KEEP: u32 = Key::integer("checkpoint.keep", 1, 1000, "3")
        .default_to_example()
        .about("Number of most recent checkpoints to keep.");
    KEEP_EVERY: u64 = Key::integer("checkpoint.keep_every", 0, MAX_STEPS, "1000")
        .optional()
        .about(
            "Also save and keep a checkpoint every this many steps (the latest 100), for replay, \
             rewind and fork; default: 0 (none), or the value that a resumed job had.",
        );
}
