//! Tests of invalid trainer calls, which must fail and leave the state unchanged.
//!
//! A valid step needs metadata for each shard, in shard order.

use super::*;

#[test]
fn missing_or_unordered_metadata_is_rejected() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&job(folder.path(), ADAMW));
    let before = state(&trainer);
    let (sum, metadata) = reduce_sequentially(&mut trainer);
    let swapped: Vec<_> = [0, 2, 1, 3]
        .iter()
        .map(|&i: &usize| metadata[i].clone())
        .collect();
    for invalid_metadata in [&metadata[..3], &swapped[..], &[]] {
        let error = trainer
            .apply(&sum, invalid_metadata)
            .expect_err("missing or unordered metadata");
        assert!(matches!(error, Error::WrongMetadata { .. }), "{error}");
    }
    let error = trainer.apply(&sum[1..], &metadata).expect_err("too short");
    assert_eq!(
        error,
        Error::WrongLength {
            step: Step(0),
            expected: 4,
            found: 3
        }
    );
    assert_eq!(state(&trainer), before);
}

#[test]
fn out_of_range_shards_and_chunks_are_rejected() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&job(folder.path(), ADAMW));
    let mut out = vec![0.0; 4].into();
    let error = trainer
        .contribute(ShardId(4), &mut out)
        .expect_err("shards 0 to 3");
    assert_eq!(
        error,
        Error::NoSuchShard {
            shard: ShardId(4),
            num_shards: 4
        }
    );
    assert_eq!(trainer.num_eval_chunks(), 1);
    assert_eq!(trainer.evaluate_chunk(0).expect("a chunk").num_samples, 10);
    let error = trainer.evaluate_chunk(1).expect_err("one chunk");
    assert_eq!(
        error,
        Error::NoSuchChunk {
            chunk: 1,
            num_chunks: 1
        }
    );
}

/// A model with a fixed layout and initial values, which rejects every batch.
struct FailingLearner(Layout, Vec<f32>);

impl Learner for FailingLearner {
    fn layout(&self) -> Layout {
        self.0.clone()
    }

    fn init(&self, _seed: u64) -> Vec<f32> {
        self.1.clone()
    }

    fn contribute(
        &mut self,
        _flat_params: &FlatParams,
        _batch: &Batch,
        _rng: &ShardRng,
        _out: &mut [f32],
    ) -> Result<Metrics, LearnerError> {
        Err(LearnerError("this learner always fails".to_owned()))
    }

    fn evaluate(
        &mut self,
        _flat_params: &FlatParams,
        _batch: &Batch,
    ) -> Result<Metrics, LearnerError> {
        Err(LearnerError("this learner always fails".to_owned()))
    }
}

#[test]
fn untrainable_models_and_data_are_rejected_before_the_first_step() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = job(folder.path(), ADAMW);
    let error_message = |spec: &Recipe, names: &[&str], values: &[f32]| {
        let mut layout = Layout::default();
        names.iter().for_each(|&name| {
            layout.push(name, [1], Group::Weight);
        });
        let dataset = Dataset::load(&spec.data).expect("valid rows");
        let result = Trainer::new(
            spec,
            Box::new(FailingLearner(layout, values.to_vec())),
            dataset,
        );
        result
            .map(|_| String::new())
            .unwrap_or_else(|error| error.to_string())
    };
    assert_eq!(error_message(&spec, &["a", "b"], &[0.0, 1.0]), "");
    assert!(
        error_message(&spec, &["a", "b"], &[0.0])
            .contains("has 2 elements but its initial values have 1")
    );
    assert!(
        error_message(&spec, &["a", "a"], &[0.0, 1.0])
            .contains("duplicate or invalid entry name \"a\"")
    );
    assert!(error_message(&spec, &["a", "b"], &[0.0, f32::NAN]).contains("NaN in b, element 0"));
    let mut tiny_holdout = spec.clone();
    tiny_holdout.data.holdout = 0.001;
    assert!(
        error_message(&tiny_holdout, &["a"], &[0.0])
            .contains("leaves 50 training samples and 0 validation samples")
    );
    let mut overflowing = spec;
    overflowing.train.stop = StopSpec::Epochs(u64::MAX);
    assert!(error_message(&overflowing, &["a"], &[0.0]).contains("the step count overflows"));
}

#[test]
fn learner_error_names_step_and_shard() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = job(folder.path(), ADAMW);
    let mut layout = Layout::default();
    layout.push("a", [1], Group::Weight);
    let dataset = Dataset::load(&spec.data).expect("valid rows");
    let mut trainer = Trainer::new(&spec, Box::new(FailingLearner(layout, vec![0.0])), dataset)
        .expect("a valid job");
    let error = trainer
        .contribute(ShardId(2), &mut vec![0.0].into())
        .expect_err("the learner always fails");
    assert_eq!(
        error.to_string(),
        "step 0, shard 2: the model could not process the samples"
    );
    let error = trainer
        .evaluate_chunk(0)
        .expect_err("the learner always fails");
    assert!(
        error
            .to_string()
            .starts_with("evaluation after step 0, chunk 0")
    );
}
