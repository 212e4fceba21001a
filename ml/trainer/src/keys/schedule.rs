//! The `[schedule]` section.

use std::ops::Bound::Included;

use muster_cluster::job::spec::MAX_STEPS;
use muster_cluster::job::{Affects, Key, TypedKey};

/// The key that selects the schedule.
pub const KIND: TypedKey<String> = TypedKey::new(
    Key::choice("schedule.kind", "schedule", &[], "\"constant\"")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Learning rate schedule after warmup."),
);

muster_cluster::declare_keys! {
    /// The keys shared by all schedules.
    pub COMMON_KEYS:
    WARMUP_STEPS: u64 = Key::integer("schedule.warmup_steps", 0, MAX_STEPS, "0")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Number of steps of linear learning rate warmup.");
}

muster_cluster::declare_keys! {
    /// The keys of the cosine schedule.
    pub COSINE_KEYS:
    DECAY_STEPS: u64 = Key::integer("schedule.decay_steps", 1, MAX_STEPS, "600")
        .optional()
        .affects(Affects::Steps)
        .about("Length of the cosine decay in steps, including warmup; default: the whole job.");
    FINAL_FACTOR: f64 = Key::number("schedule.final_factor", Included(0.0), Included(1.0), "0.0")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Final learning rate, as a fraction of the base learning rate.");
}
