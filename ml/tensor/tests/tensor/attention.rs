//! Compares fused causal attention with the textbook formula in f64, and its gradient with finite
//! differences of that formula.

use muster_tensor::{CausalAttention, Device, Tensor};

/// Returns values in `[-1, 1]` that f32 represents exactly.
fn numbers(len: usize, seed: f32) -> Vec<f64> {
    let number = |index: usize| f64::from(((index * index % 1009) as f32 + seed).sin());
    (0..len).map(number).collect()
}

fn tensor<const D: usize>(values: &[f64], shape: [usize; D]) -> Tensor<D> {
    let values = values.iter().map(|value| *value as f32).collect();
    Tensor::new(values, shape, &Device::Host)
}

fn dot(left: &[f64], right: &[f64]) -> f64 {
    left.iter().zip(right).map(|(a, b)| a * b).sum()
}

fn reference(
    qkv: &[f64],
    mask: Option<&[f64]>,
    [samples, heads, context, size]: [usize; 4],
) -> Vec<f64> {
    let mut outputs = Vec::new();
    for row in 0..samples * context {
        let sample = row / context;
        let query = row % context;
        for head in 0..heads {
            let vector = |token: usize, part: usize| {
                &qkv[(((sample * context + token) * 3 + part) * heads + head) * size..][..size]
            };
            let score = |key| dot(vector(query, 0), vector(key, 1)) / (size as f64).sqrt();
            let weights: Vec<f64> = (0..=query).map(|key| score(key).exp()).collect();
            let total: f64 = weights.iter().sum();
            let mask_row = ((sample * heads + head) * context + query) * context;
            outputs.extend((0..size).map(|index| {
                let term = |key: usize| {
                    let kept = mask.map_or(1.0, |mask| mask[mask_row + key]);
                    weights[key] / total * kept * vector(key, 2)[index]
                };
                (0..=query).map(term).sum::<f64>()
            }));
        }
    }
    outputs
}

#[test]
fn outputs_and_gradients_match_the_formula() {
    // Values are of order 1, and are sums of up to 100 terms that are rounded to f32.
    const TOLERANCE: f64 = 2e-5;
    let shapes = [
        [1, 1, 1, 1],
        [2, 3, 5, 7],
        [2, 2, 33, 16],
        [1, 2, 64, 32],
        [3, 1, 100, 9],
    ];
    for (sizes, has_mask) in shapes
        .into_iter()
        .flat_map(|sizes| [(sizes, false), (sizes, true)])
    {
        let [samples, heads, context, size] = sizes;
        let rows = samples * context;
        let width = heads * size;
        let qkv = numbers(rows * 3 * width, 0.5);
        let gradient = numbers(rows * width, 1.5);
        let mask = numbers(rows * heads * context, 2.5).into_iter();
        let mask: Vec<f64> = mask.map(|x| if x > 0.0 { 2.0 } else { 0.0 }).collect();
        let mask = has_mask.then_some(&mask[..]);

        let mask_tensor = mask.map(|mask| tensor(mask, [samples, heads, context, context]));
        let (output, saved) =
            CausalAttention::forward(tensor(&qkv, [rows, 3 * width]), heads, context, mask_tensor);
        let grad_qkv = saved.backward(tensor(&gradient, [rows, width]), output.clone());

        let output = output.into_vec().unwrap();
        let expected = reference(&qkv, mask, sizes);
        assert_eq!(output.len(), expected.len());
        for (actual, expected) in output.into_iter().zip(expected) {
            assert!(
                (f64::from(actual) - expected).abs() < TOLERANCE,
                "{sizes:?}"
            );
        }
        let grad_qkv = grad_qkv.into_vec().unwrap();
        for index in (0..qkv.len()).step_by((qkv.len() / 150) | 1) {
            let loss = |step: f64| {
                let mut qkv = qkv.clone();
                qkv[index] += step;
                dot(&reference(&qkv, mask, sizes), &gradient)
            };
            let error = f64::from(grad_qkv[index]) - (loss(1e-5) - loss(-1e-5)) / 2e-5;
            assert!(
                error.abs() < TOLERANCE,
                "{sizes:?}, mask {has_mask}: {error} at {index}"
            );
        }
    }
}
