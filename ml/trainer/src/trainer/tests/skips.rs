//! Tests of steps that `train.skip_steps` or `train.on_spike` skips.

use super::*;
use crate::spike::squares::Squares;

#[test]
fn listed_step_changes_no_state_and_is_not_counted_by_the_optimizer() {
    let folder = tempfile::tempdir().unwrap();
    let mut recipe = job(folder.path(), ADAMW);
    recipe
        .table
        .set("train.skip_steps", "[\"1\"]", Affects::Steps);
    let mut trainer = trainer(&recipe);
    let before = state(&trainer);
    let (mut sum, metadata) = reduce_sequentially(&mut trainer);
    sum[0] = f32::NAN;
    assert!(
        trainer
            .apply(&sum, &metadata)
            .unwrap()
            .verdict
            .skipped
            .is_some()
    );
    let after = state(&trainer);
    assert_eq!((after.0, after.1, after.2), (Step(1), before.1, before.2));
    // Adam's first update moves the bias, which starts at 0, by the learning rate.
    let learning_rate = run(&mut trainer, 1)[0].learning_rate;
    let bias = f64::from(trainer.values(2..3).unwrap()[0][0]);
    assert!((bias / learning_rate - 1.0).abs() < 1e-5, "{bias}");
}

#[test]
fn history_is_saved_only_if_spikes_are_skipped() {
    for policy in ["report", "skip"] {
        let folder = tempfile::tempdir().unwrap();
        let mut recipe = job(folder.path(), ADAMW);
        recipe.table.set("train.on_spike", policy, Affects::Steps);
        let mut original = trainer(&recipe);
        let mut restored = trainer(&recipe);
        run(&mut original, 9);
        restored
            .restore(&files(&original, false), original.identity())
            .unwrap();
        assert_eq!(restored.progress().skips.is_some(), policy == "skip");
        let (sum, mut metadata) = reduce_sequentially(&mut original);
        metadata[2].payload = Squares::new(1e12).encode();
        let verdict = original.apply(&sum, &metadata).unwrap().verdict;
        assert_eq!(verdict.skipped.is_some(), policy == "skip");
        assert_eq!(
            verdict.spike.unwrap().shards[0].samples,
            original.rows(Step(9), ShardId(2))
        );
        restored.apply(&sum, &metadata).unwrap();
        assert_eq!(state(&restored), state(&original));
        assert_eq!(restored.progress(), original.progress());
    }
}
