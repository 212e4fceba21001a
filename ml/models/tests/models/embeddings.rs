//! Tests of the embeddings of `mlp`.

use muster_models::{ComputeOptions, build_model, options};
use muster_tensor::Device;
use muster_trainer::job::{Affects, Table};
use muster_trainer::rng::{ParamRng, ShardRng};
use muster_trainer::{Batch, FlatParams, Inputs, Learner, Objective};

use crate::common::{learner, mlp, samples};

/// Four features, of which the second and the fourth are ids.
const READING: &str = r#"{"features":[[0,3]],"num_ids":{"1":3,"3":2}}"#;

fn with_ids(mut options: Table) -> Table {
    options.set("data.reading", READING, Affects::State);
    options
}

fn batch(first_ids: [f32; 4], labels: Vec<u32>) -> Batch {
    let rows = first_ids.into_iter().zip([1.0, 2.0, 2.0, 1.0]);
    let features = rows.flat_map(|(first, second)| [0.5 - first, first, 0.3 * second, second]);
    Batch {
        shape: vec![4],
        inputs: Inputs::Features(features.collect()),
        labels,
    }
}

/// Returns the gradient and the mean loss of a training pass, whose noise is always the same.
fn train(learner: &mut dyn Learner, values: &[f32], batch: &Batch) -> (Vec<f32>, f64) {
    let mut gradient = vec![0.0; values.len()];
    let parameters = FlatParams::Host(values.to_vec());
    let metrics = learner.contribute(&parameters, batch, &ShardRng::new(1, 2, 3), &mut gradient);
    (gradient, metrics.expect("valid samples").sums["loss"] / 4.0)
}

#[test]
fn gradient_of_a_table_is_that_of_the_loss_and_the_prior() {
    const STEP: f32 = 1e-3;
    // An f32 loss near 1 has an error of about 1e-7, which the step amplifies to 1e-4.
    const TOLERANCE: f64 = 1e-3;
    let targets = [0.5, -1.0, 2.0, 0.0, 1.0, 1.5, -0.5, 0.25].map(f32::to_bits);
    // For two targets, the prior's weight is the noise variance.
    for (objective, labels, prior_weight) in [
        (Objective::Classification, vec![0, 1, 1, 0], 1.0),
        (Objective::Regression, targets.to_vec(), 0.25),
    ] {
        let mut options = with_ids(mlp(&[6], 0.0));
        options.set("data.objective", objective, Affects::State);
        let mut learner = learner(&options, &[4], 2);
        let layout = learner.layout();
        let mut values = learner.init(1);
        let range = |name| layout.entry(name).map(muster_trainer::Entry::range);
        values[range("statistics.id_counts1").expect("counts")].fill(5.0);
        values[range("statistics.noise_variance").unwrap_or_default()].fill(0.25);
        let batch = batch([2.0, 0.0, 2.0, 3.0], labels);
        // The uses of each row in the batch, divided by the number of its training samples.
        for (name, shares) in [
            ("embedding1.weight", &[0.0, 0.0, 0.4, 0.2][..]),
            ("embedding2.weight", &[0.0, 2.0, 2.0]),
        ] {
            let table = range(name).expect("a table");
            ParamRng::new(4, name).normal(&mut values[table.start + 8..table.end]);
            let (gradient, _) = train(&mut *learner, &values, &batch);
            assert_eq!(
                gradient[table.start..][..8],
                [0.0; 8],
                "unknown ids stay at 0"
            );
            for index in table.clone().skip(8) {
                let [below, above] = [-STEP, STEP].map(|step| {
                    let mut moved = values.clone();
                    moved[index] += step;
                    train(&mut *learner, &moved, &batch).1
                });
                let share = shares[(index - table.start) / 8];
                let prior = prior_weight * share * f64::from(values[index]) / 4.0;
                let expected = (above - below) / f64::from(2.0 * STEP) + prior;
                let error = (f64::from(gradient[index]) - expected).abs();
                assert!(error < TOLERANCE, "{objective} {name} {index}: {error}");
            }
        }
    }
}

#[test]
fn value_that_is_not_an_index_is_rejected() {
    let mut learner = learner(&with_ids(mlp(&[6], 0.0)), &[4], 2);
    let parameters = FlatParams::Host(learner.init(1));
    for value in [4.0, -1.0, 0.5, f32::NAN] {
        let result = learner.evaluate(&parameters, &batch([1.0, 1.0, 1.0, value], vec![0; 4]));
        let error = result.expect_err("not an index").to_string();
        assert!(error.contains("from 0 to 3"), "{error}");
    }
}

#[test]
fn ids_must_fit_the_family_and_the_samples() {
    for (family, shape, expected) in [("rbf", 4, "has no embeddings"), ("mlp", 3, "do not fit")] {
        let options = with_ids(options(family, &[]).expect("valid options"));
        let compute = ComputeOptions::on(Device::Host);
        let result = build_model(&options, &samples(&[shape], 2), &compute);
        let error = result.err().expect("rejected").to_string();
        assert!(error.contains(expected), "{error}");
    }
}
