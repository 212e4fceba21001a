//! Tests that a job takes its program's seed and number of shards from the checkpoints it imports.

use super::*;
use crate::job::ProgramSettings;

const PROGRAM: &[&str] = &[
    "user=alice",
    "program.command=train",
    "train.auto_shards=true",
];
const CHOSEN: ProgramSettings = ProgramSettings {
    num_shards: 3,
    seed: 42,
};

fn checkpoint_with_chosen_settings() -> FoundCheckpoints {
    let spec = spec("a", PROGRAM).with_program_shards(CHOSEN.num_shards);
    let spec = spec.with_program_seed(&CHOSEN.seed.to_string());
    FoundCheckpoints {
        settings: spec.table().settings().with_source(&spec.table().source()),
        ..found(PROGRAM, FIRST, 900)
    }
}

#[test]
fn new_job_continues_with_the_settings_of_found_checkpoints() {
    let mut cluster = Cluster::default();
    let found = checkpoint_with_chosen_settings();
    assert_eq!(cluster.submit(PROGRAM, SECOND, Some(found)), 900);
    assert_eq!(cluster.job().spec.program_settings(), CHOSEN);
}

#[test]
fn log_that_has_lost_the_settings_adopts_them() {
    let mut cluster = Cluster::default();
    cluster.submit(PROGRAM, FIRST, None);
    cluster.adopt(checkpoint_with_chosen_settings()).unwrap();
    assert_eq!(cluster.job().spec.program_settings(), CHOSEN);
    assert_eq!(cluster.job().phase, Phase::Queued);
}

#[test]
fn checkpoint_without_a_seed_means_the_default() {
    let seeded = spec("a", PROGRAM).with_program_seed("42");
    let continued = seeded.continuing(&found(PROGRAM, FIRST, 900).settings);
    assert_eq!(continued.program_seed(), "0");
}
