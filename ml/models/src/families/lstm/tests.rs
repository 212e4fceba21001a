//! Checks the LSTM's loss and gradients against an f64 reference implementation that uses no
//! tensors.

use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, FlatParams, Inputs};

use crate::families::{ComputeOptions, SampleShape, options};
use crate::{build_model, tensors};

const HIDDEN: usize = 3;
const CLASSES: usize = 2;

fn sigmoid(x: f64) -> f64 {
    1.0 / (1.0 + (-x).exp())
}

/// Returns the mean cross-entropy of labelled samples of shape `[steps, features]`.
fn loss(flat_params: &[f64], samples: &[(Vec<Vec<f64>>, usize)]) -> f64 {
    let features = samples[0].0[0].len();
    let (input, rest) = flat_params.split_at(features * 4 * HIDDEN);
    let (bias, rest) = rest.split_at(4 * HIDDEN);
    let (recurrent, rest) = rest.split_at(HIDDEN * 4 * HIDDEN);
    let (fc, fc_bias) = rest.split_at(HIDDEN * CLASSES);
    let product = |vector: &[f64], matrix: &[f64], column: usize, width: usize| {
        let rows = vector.iter().zip(matrix.chunks(width));
        rows.map(|(x, row)| x * row[column]).sum::<f64>()
    };
    let losses = samples.iter().map(|(steps, label)| {
        let mut state = vec![0.0; HIDDEN];
        let mut cell = [0.0; HIDDEN];
        for step in steps {
            let gates = |column: usize| {
                bias[column]
                    + product(step, input, column, 4 * HIDDEN)
                    + product(&state, recurrent, column, 4 * HIDDEN)
            };
            let gates: Vec<f64> = (0..4 * HIDDEN).map(gates).collect();
            for index in 0..HIDDEN {
                let [input, forget] = [0, 1].map(|gate| sigmoid(gates[gate * HIDDEN + index]));
                cell[index] = forget * cell[index] + input * gates[2 * HIDDEN + index].tanh();
                state[index] = sigmoid(gates[3 * HIDDEN + index]) * cell[index].tanh();
            }
        }
        let scores = (0..CLASSES).map(|class| fc_bias[class] + product(&state, fc, class, CLASSES));
        let scores: Vec<f64> = scores.collect();
        let sum: f64 = scores.iter().map(|score| score.exp()).sum();
        sum.ln() - scores[*label]
    });
    losses.sum::<f64>() / samples.len() as f64
}

/// Checks samples of the given shape. `split_steps` splits a sample's values into time steps.
fn assert_matches_reference(shape: &[usize], split_steps: impl Fn(&[f32]) -> Vec<Vec<f64>>) {
    let samples = SampleShape {
        shape: shape.to_vec(),
        num_classes: CLASSES,
    };
    let len = samples.num_features();
    let features: Vec<f32> = (0..4 * len)
        .map(|index| ((index * 7 % 11) as f32 - 5.0) / 4.0)
        .collect();
    let labels = vec![0, 1, 1, 0];
    let model = options("lstm", &["hidden=3"]).unwrap();
    let compute = ComputeOptions::on(tensors(muster_trainer::Device::Cpu).unwrap());
    let mut learner = build_model(&model, &samples, &compute).unwrap();
    let values = learner.init(5);
    let mut gradient = vec![0.0; values.len()];
    let batch = Batch {
        shape: shape.to_vec(),
        inputs: Inputs::Features(features.clone()),
        labels: labels.clone(),
    };
    let flat_params = FlatParams::Host(values.clone());
    let metrics = learner.contribute(&flat_params, &batch, &ShardRng::new(1, 2, 3), &mut gradient);
    let metrics = metrics.unwrap();

    let samples = features.chunks(len).zip(&labels);
    let samples: Vec<_> = samples
        .map(|(values, label)| (split_steps(values), *label as usize))
        .collect();
    let values: Vec<f64> = values.into_iter().map(f64::from).collect();
    let expected = loss(&values, &samples);
    // The tolerance allows for a few dozen f32 rounding errors.
    assert!((metrics.means()["loss"] - expected).abs() < 1e-6);
    let mut num_nonzero = 0;
    for (index, actual) in gradient.into_iter().enumerate() {
        let shifted = |delta: f64| {
            let mut values = values.clone();
            values[index] += delta;
            loss(&values, &samples)
        };
        let expected = (shifted(1e-5) - shifted(-1e-5)) / 2e-5;
        assert!(
            (f64::from(actual) - expected).abs() < 1e-6,
            "element {index}: got {actual}, expected {expected}"
        );
        num_nonzero += usize::from(expected.abs() > 1e-4);
    }
    assert!(num_nonzero > 50, "{num_nonzero}");
}

#[test]
fn samples_are_read_step_by_step_and_images_row_by_row() {
    let row = |values: &[f32]| {
        values
            .iter()
            .map(|value| f64::from(*value))
            .collect::<Vec<_>>()
    };
    assert_matches_reference(&[5, 2], |values| values.chunks(2).map(row).collect());
    assert_matches_reference(&[5], |values| values.chunks(1).map(row).collect());
    // Two channels, each with three rows of two values.
    assert_matches_reference(&[2, 3, 2], |values| {
        let rows = (0..3).map(|index| {
            [
                &values[2 * index..2 * index + 2],
                &values[6 + 2 * index..8 + 2 * index],
            ]
        });
        rows.map(|parts| row(&parts.concat())).collect()
    });
}
