//! Tests of steps with non-finite gradients. Such a step is rejected or skipped, and skipping keeps
//! all ranks bitwise identical.
//!
//! Each shard reports its first non-finite value in the metadata sent with its gradient.

use super::*;
use crate::clip;
use crate::finite::{NonFiniteCause, NonFiniteKind};

/// A model that sets the second weight's gradient to `value` if a shard contains `sample`.
struct PoisonedLearner {
    inner: Regression,
    sample: Vec<f32>,
    value: f32,
}

impl Learner for PoisonedLearner {
    fn layout(&self) -> Layout {
        self.inner.layout()
    }

    fn init(&self, seed: u64) -> Vec<f32> {
        self.inner.init(seed)
    }

    fn contribute(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
        rng: &ShardRng,
        out: &mut [f32],
    ) -> Result<Metrics, LearnerError> {
        let metrics = self.inner.contribute(flat_params, batch, rng, out)?;
        let mut samples = batch.inputs.features().chunks_exact(self.sample.len());
        if samples.any(|sample| sample == self.sample) {
            out[1] = self.value;
        }
        Ok(metrics)
    }

    fn evaluate(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
    ) -> Result<Metrics, LearnerError> {
        self.inner.evaluate(flat_params, batch)
    }
}

/// Returns a trainer in which the training sample `id` produces the non-finite `value`.
fn poisoned_trainer(spec: &Recipe, id: u64, value: f32) -> Trainer {
    let dataset = Dataset::load(&spec.data).expect("valid rows");
    let sample = dataset.batch(&[id]).inputs.features().to_vec();
    let inner = Regression { num_features: 2 };
    let learner = PoisonedLearner {
        inner,
        sample,
        value,
    };
    Trainer::new(spec, Box::new(learner), dataset).expect("a valid job")
}

fn skipping_job(folder: &Path) -> Recipe {
    let mut spec = job(folder, ADAMW);
    spec.train.not_finite = NotFinitePolicy::Skip;
    spec
}

/// Returns the first step and shard that read a training sample.
fn first_step_with_sample(trainer: &Trainer, id: u64) -> (u64, ShardId) {
    let positions =
        (0..25).flat_map(|step| (0..NUM_SHARDS).map(move |shard| (step, ShardId(shard))));
    let mut positions =
        positions.filter(|(step, shard)| trainer.order.ids(*step, *shard).contains(&id));
    positions.next().expect("an epoch reads every sample")
}

#[test]
fn stop_policy_reports_step_shard_samples_and_value_and_applies_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = job(folder.path(), ADAMW);
    for (value, value_text) in [(f32::NAN, "NaN"), (f32::NEG_INFINITY, "-inf")] {
        let mut trainer = poisoned_trainer(&spec, 7, value);
        let (step, shard) = first_step_with_sample(&trainer, 7);
        run(&mut trainer, step);
        let before = state(&trainer);
        let (sum, metadata) = reduce_sequentially(&mut trainer);
        let error = trainer.apply(&sum, &metadata).expect_err("not finite");
        let rows = trainer.order.ids(step, shard);
        let rows: Vec<_> = rows.iter().map(|id| trainer.dataset.row(*id)).collect();
        assert!(rows.contains(&trainer.dataset.row(7)));
        let fault = NonFiniteCause::Contribution {
            shard,
            description: format!("{value_text} in weight, element 1"),
            rows,
            num_others: 0,
        };
        let step = Step(step);
        let extreme_input = None;
        assert_eq!(
            error,
            Error::NotFinite {
                step,
                fault,
                extreme_input
            }
        );
        assert_eq!(state(&trainer), before);
    }
}

#[test]
fn overflowing_sum_is_distinguished_from_a_non_finite_shard_gradient() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&job(folder.path(), ADAMW));
    run(&mut trainer, 2);
    let before = state(&trainer);
    let (sum, metadata) = reduce_sequentially(&mut trainer);
    for (index, entry) in [(1, "weight, element 1"), (2, "bias, element 0")] {
        let mut overflowed = sum.clone();
        // The sum of two gradients of this size is infinite.
        overflowed[index] = f32::MAX + f32::MAX;
        let error = trainer
            .apply(&overflowed, &metadata)
            .expect_err("not finite");
        let description = format!("inf in {entry}");
        let fault = NonFiniteCause::Sum { description };
        let step = Step(2);
        let extreme_input = None;
        assert_eq!(
            error,
            Error::NotFinite {
                step,
                fault,
                extreme_input
            }
        );
        assert_eq!(state(&trainer), before);
    }
    trainer
        .apply(&sum, &metadata)
        .expect("the finite vector is still accepted");
}

#[test]
fn skipped_step_counts_but_leaves_parameters_and_optimizer_unchanged() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = skipping_job(folder.path());
    let mut trainer = poisoned_trainer(&spec, 7, f32::NAN);
    let mut reference = super::trainer(&spec);
    let (bad_step, shard) = first_step_with_sample(&trainer, 7);
    run(&mut trainer, bad_step);
    run(&mut reference, bad_step);
    assert_eq!(
        state(&trainer),
        state(&reference),
        "identical before the bad step"
    );
    let before = state(&trainer);
    let report = run(&mut trainer, 1).remove(0);
    let healthy = run(&mut reference, 1).remove(0);
    let after = state(&trainer);
    assert_eq!((&after.1, &after.2), (&before.1, &before.2));
    assert_eq!(
        (report.step, trainer.step()),
        (Step(bad_step + 1), Step(bad_step + 1))
    );
    assert_eq!(
        trainer.sample_hash(),
        reference.sample_hash(),
        "the step's samples count as read"
    );
    assert_eq!(report.learning_rate, healthy.learning_rate);
    assert_eq!(report.means, healthy.means);
    assert!(report.grad_norm.is_nan());
    let skipped = report.skipped.expect("the step is skipped");
    assert!(matches!(skipped, NonFiniteCause::Contribution { shard: found, .. } if found == shard));
    // The optimizer's update number advances with the step.
    let (sum, metadata) = reduce_sequentially(&mut trainer);
    let mut flat_params = trainer
        .flat_params
        .full()
        .expect("not partitioned")
        .host()
        .expect("readable")
        .into_owned();
    let mut optimizer = trainer.optimizer.host().expect("a host optimizer").clone();
    let report = trainer.apply(&sum, &metadata).expect("a finite step");
    assert_eq!(report.skipped, None);
    let mut gradient: Vec<f32> = sum.iter().map(|value| value / 4.0).collect();
    if let Some(factor) = clip::factor(report.grad_norm, 1.0) {
        clip::scale(&trainer.layout, &mut gradient, 0..4, factor);
    }
    optimizer.step(
        &mut flat_params,
        &gradient,
        report.learning_rate,
        bad_step + 2,
    );
    assert_eq!(
        trainer
            .flat_params
            .full()
            .expect("not partitioned")
            .host()
            .expect("readable"),
        flat_params
    );
}

/// The decision to skip is the same for any number of ranks. A recovering rank, which receives a
/// step's sum and metadata from a peer, makes the same decision.
#[test]
fn skipping_is_bitwise_identical_for_any_number_of_ranks_and_after_recovery() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = skipping_job(folder.path());
    let mut results = Vec::new();
    for num_ranks in [1, 2, 3, 4] {
        let mut trainer = poisoned_trainer(&spec, 7, f32::INFINITY);
        let mut recovered = poisoned_trainer(&spec, 7, f32::INFINITY);
        let mut skipped = Vec::new();
        for step in 0..25 {
            let (sum, metadata) = reduce_over_ranks(&mut trainer, num_ranks);
            let report = trainer.apply(&sum, &metadata).expect("a complete step");
            let mut bytes = Vec::new();
            metadata.iter().for_each(|entry| entry.encode(&mut bytes));
            let mut bytes = &bytes[..];
            let received: Vec<_> = (0..NUM_SHARDS)
                .map(|_| ShardMetadata::decode(&mut bytes).expect("valid metadata"))
                .collect();
            let repeated = recovered.apply(&sum, &received).expect("a complete step");
            assert_eq!(repeated.skipped, report.skipped);
            skipped.extend(report.skipped.map(|_| step));
        }
        assert_eq!(state(&recovered), state(&trainer));
        results.push((state(&trainer), skipped));
    }
    assert_eq!(results[0].1.len(), 10, "once in each of ten epochs");
    assert!(
        results.iter().all(|result| *result == results[0]),
        "{results:#?}"
    );
}

#[test]
fn all_shards_with_non_finite_values_are_counted() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&skipping_job(folder.path()));
    let (sum, mut metadata) = reduce_sequentially(&mut trainer);
    for (shard, index) in [(1, 2), (3, 0)] {
        metadata[shard].not_finite = Some(NotFinite {
            index,
            value: NonFiniteKind::Nan,
        });
    }
    let report = trainer.apply(&sum, &metadata).expect("the step is skipped");
    let skipped = report.skipped.map(|fault| fault.to_string());
    let skipped = skipped.expect("a reason");
    assert!(
        skipped.starts_with("the gradient of shard 1 is not finite (NaN in bias, element 0)"),
        "{skipped}"
    );
    assert!(
        skipped.ends_with("; 1 other shard is also affected"),
        "{skipped}"
    );
}
