//! Checks the test cases of every family against finite differences of the model's own loss, and
//! the learning rules that are not such a gradient against their definitions in f64.

use muster_models::{FAMILIES, OutputKind, TestCase};
use muster_tensor::{Device, Tensor};
use muster_trainer::rng::ShardRng;
use muster_trainer::sequential::Parameters;
use muster_trainer::{FlatParams, Group, Objective};

use crate::common::{BuiltCase, all_cases, build_case};

/// No single step suits every element: a large one crosses the kinks of ReLU and pooling, and a
/// small one amplifies the rounding errors of an f32 loss.
const STEP_SIZES: [f32; 5] = [1e-2, 3e-2, 3e-3, 1e-3, 2e-4];

/// The tolerance, relative to the largest gradient in the same tensor. A missing or wrongly scaled
/// term is far larger.
const TOLERANCE: f64 = 0.01;

/// A rounding error of 1e-7 in the loss, divided by the first step size.
const NOISE: f64 = 1e-5;

/// Returns the model's update, and its loss including the penalty.
fn run(built: &mut BuiltCase, values: &[f32], step: u64) -> (Vec<f32>, f64) {
    let params = FlatParams::Host(values.to_vec());
    let rng = ShardRng::new(1, step, 3);
    let mut update = vec![0.0; values.len()];
    let metrics = built
        .learner
        .contribute(&params, &built.batch, &rng, &mut update);
    let means = metrics.expect("a valid batch").means();
    (update, means["loss"] + means.get("penalty").unwrap_or(&0.0))
}

/// Returns the rows of the model's evaluation output.
fn infer(built: &BuiltCase, values: &[f32]) -> Vec<Vec<f32>> {
    let model = built.learner.as_sequential().expect("a sequential model");
    let entries = model.layout().entries().iter();
    let tensors = entries
        .map(|entry| Tensor::new(values[entry.range()].to_vec(), [entry.len()], &Device::Host));
    let parameters = Parameters::new(model.layout(), tensors.enumerate());
    let outputs = model.infer(0..model.sections().len(), &parameters, &built.batch, None);
    let outputs = outputs.expect("a valid batch");
    let [_, width] = outputs.dims();
    let values = outputs.into_vec().expect("readable");
    values.chunks(width).map(<[f32]>::to_vec).collect()
}

fn unsupervised(
    family: &str,
    settings: &'static [&'static str],
    shape: &'static [usize],
) -> BuiltCase {
    let family = FAMILIES.iter().find(|other| other.name() == family);
    let case = TestCase::new("", settings, shape, Objective::Unsupervised);
    build_case(*family.expect("a known family"), case)
}

#[test]
fn every_family_agrees_with_finite_differences() {
    for mut built in all_cases().filter(|built| !built.case.has_own_gradient_test) {
        let layout = built.learner.layout();
        let mut values = built.learner.init(1);
        // Use statistics other than the neutral ones, which would hide a missing factor.
        for entry in layout
            .entries()
            .iter()
            .filter(|entry| entry.name.starts_with("statistics."))
        {
            values[entry.range()]
                .iter_mut()
                .for_each(|value| *value += 0.5);
        }
        let (gradient, _) = run(&mut built, &values, 2);
        let mut num_nonzero = 0;
        for entry in layout.entries() {
            if entry.group == Group::Buffer || entry.name.starts_with("statistics.") {
                continue;
            }
            let largest = entry
                .range()
                .max_by(|a, b| gradient[*a].abs().total_cmp(&gradient[*b].abs()));
            let largest = largest.expect("a tensor has elements");
            let tolerance = TOLERANCE * f64::from(gradient[largest].abs()) + NOISE;
            // Small models are checked completely.
            let stride = if values.len() < 1000 { 1 } else { entry.len() };
            for index in entry.range().step_by(stride).chain([largest]) {
                let original = values[index];
                let actual = f64::from(gradient[index]);
                let mut differences = Vec::new();
                let agrees = STEP_SIZES.into_iter().any(|size| {
                    let points = [original + size, original - size];
                    let [high, low] = points.map(|point| {
                        values[index] = point;
                        run(&mut built, &values, 2).1
                    });
                    differences.push((high - low) / f64::from(points[0] - points[1]));
                    (differences[differences.len() - 1] - actual).abs() <= tolerance
                });
                values[index] = original;
                assert!(
                    agrees,
                    "{}: element {} of {}: gradient {actual:e}, finite differences {differences:?}",
                    built.case.name,
                    index - entry.offset,
                    entry.name
                );
                num_nonzero += usize::from(actual.abs() > 10.0 * tolerance);
            }
        }
        assert!(num_nonzero >= 10, "{}: {num_nonzero}", built.case.name);
    }
}

#[test]
fn every_family_has_the_outputs_that_it_declares() {
    for mut built in all_cases().filter(|built| built.family.name() != "gpt") {
        let name = built.case.name;
        let values = built.learner.init(1);
        let outputs = built
            .family
            .outputs(&built.options, &built.samples)
            .expect("valid options");
        let width =
            built.samples.num_classes + outputs.iter().map(|output| output.len).sum::<usize>();
        let rows = infer(&built, &values);
        assert!(
            rows.iter().all(|row| row.len() == width),
            "{name}: {rows:?}"
        );
        assert!(
            rows.concat().iter().all(|value| value.is_finite()),
            "{name}"
        );
        let metrics = built
            .learner
            .evaluate(&FlatParams::Host(values), &built.batch);
        let metrics = metrics.expect("a valid batch").summary();
        let scores = outputs
            .iter()
            .filter(|output| output.kind == OutputKind::Score);
        for (column, score) in scores.enumerate() {
            let sum: f64 = rows.iter().map(|row| f64::from(row[column])).sum();
            assert_eq!(metrics[score.name], sum / rows.len() as f64, "{name}");
        }
        for metric in built.case.objective.metrics() {
            assert!(metrics[*metric].is_finite(), "{name}: {metric}");
        }
    }
}

/// Compares the first `point.len()` elements of `update` with central differences of `energy`.
fn assert_is_gradient(update: &[f32], point: &[f64], energy: impl Fn(&[f64]) -> f64) {
    for (index, actual) in update.iter().enumerate().take(point.len()) {
        let shifted = |delta: f64| {
            let mut point = point.to_vec();
            point[index] += delta;
            energy(&point)
        };
        let expected = (shifted(1e-6) - shifted(-1e-6)) / 2e-6;
        // The tolerance allows for a few f32 rounding errors.
        assert!(
            (f64::from(*actual) - expected).abs() < 2e-6,
            "element {index}: {actual}, expected {expected}"
        );
    }
    assert!(update.iter().filter(|value| value.abs() > 1e-3).count() > point.len() / 2);
}

fn to_f64(values: &[f32]) -> Vec<f64> {
    values.iter().copied().map(f64::from).collect()
}

#[test]
fn som_update_is_the_gradient_of_the_neighbourhood_energy() {
    let mut built = unsupervised(
        "som",
        &["rows=2", "columns=3", "ordering_steps=4", "radius=0.5"],
        &[4],
    );
    let values = built.learner.init(1);
    let point = to_f64(&values);
    let samples = to_f64(built.batch.inputs.features());
    let distance = |weight: &[f64], sample: &[f64], cell: usize| -> f64 {
        (0..4)
            .map(|feature| (sample[feature] - weight[feature * 6 + cell]).powi(2))
            .sum()
    };
    let best_cell = |sample: &[f64]| {
        let cells = (0..6)
            .min_by(|a, b| distance(&point, sample, *a).total_cmp(&distance(&point, sample, *b)));
        cells.expect("the map has cells")
    };
    // Halfway through the ordering phase, a quarter of the initial excess radius of 1 remains.
    let radius: f64 = 0.75;
    assert_is_gradient(&run(&mut built, &values, 2).0, &point, |weight| {
        let terms = samples
            .chunks(4)
            .flat_map(|sample| (0..6_usize).map(move |cell| (sample, cell)));
        let terms = terms.map(|(sample, cell)| {
            let best = best_cell(sample);
            let grid = (best / 3).abs_diff(cell / 3).pow(2) + (best % 3).abs_diff(cell % 3).pow(2);
            (-(grid as f64) / (2.0 * radius * radius)).exp() * distance(weight, sample, cell)
        });
        terms.sum::<f64>() / 6.0
    });
    for (row, sample) in infer(&built, &values).iter().zip(samples.chunks(4)) {
        let best = best_cell(sample);
        assert_eq!(row[2..], [(best / 3) as f32, (best % 3) as f32]);
        assert!((f64::from(row[0]) - distance(&point, sample, best).sqrt()).abs() < 1e-5);
    }
}

#[test]
fn distances_keep_their_precision_far_from_the_origin() {
    let mut built = unsupervised("som", &["rows=1", "columns=2"], &[1]);
    built.batch.inputs = muster_trainer::Inputs::Features(vec![10_000.25, 10_001.5]);
    let rows = infer(&built, &[10_000.0, 10_001.0]);
    assert_eq!(rows, [[0.25, 0.0, 0.0, 0.0], [0.5, 0.0, 0.0, 1.0]]);
}

#[test]
fn contrastive_divergence_is_the_gradient_of_the_free_energy_difference() {
    let mut built = unsupervised("dbn", &["hidden=[3]"], &[4]);
    let values = built.learner.init(1);
    // The layout is a 4x3 weight, 3 hidden biases and 4 visible biases.
    let point = to_f64(&values[..19]);
    let sigmoid = |x: f64| 1.0 / (1.0 + (-x).exp());
    let logit = |rbm: &[f64], visible: &[f64], unit: usize| {
        rbm[12 + unit] + (0..4).map(|i| visible[i] * rbm[i * 3 + unit]).sum::<f64>()
    };
    let free_energy = |rbm: &[f64], visible: &[f64]| {
        let hidden: f64 = (0..3)
            .map(|unit| logit(rbm, visible, unit).exp().ln_1p())
            .sum();
        -hidden - (0..4).map(|i| visible[i] * rbm[15 + i]).sum::<f64>()
    };
    let data: Vec<f64> = to_f64(built.batch.inputs.features())
        .iter()
        .map(|x| x.clamp(0.0, 1.0))
        .collect();
    let mut uniform = [0.0; 9];
    ShardRng::new(1, 2, 3)
        .stream("gibbs0")
        .uniform(&mut uniform);
    let mut reconstructions = Vec::new();
    for (visible, uniform) in data.chunks(4).zip(uniform.chunks(3)) {
        let is_on =
            |unit: &usize| f64::from(uniform[*unit]) < sigmoid(logit(&point, visible, *unit));
        let input = |i: usize| {
            (0..3)
                .filter(is_on)
                .map(|unit| point[i * 3 + unit])
                .sum::<f64>()
        };
        reconstructions.extend((0..4).map(|i| sigmoid(point[15 + i] + input(i))));
    }
    assert_is_gradient(&run(&mut built, &values, 2).0, &point, |rbm| {
        let pairs = data.chunks(4).zip(reconstructions.chunks(4));
        pairs
            .map(|(data, other)| free_energy(rbm, data) - free_energy(rbm, other))
            .sum::<f64>()
            / 3.0
    });
}

#[test]
fn classic_hopfield_network_stores_hebbian_weights_and_corrects_flipped_units() {
    const UNITS: usize = 64;
    let mut built = unsupervised("hopfield", &["variant=classic"], &[UNITS]);
    let bits: Vec<f32> = built
        .batch
        .inputs
        .features()
        .iter()
        .map(|x| f32::from(*x > 0.0))
        .collect();
    built.batch.inputs = muster_trainer::Inputs::Features(bits.clone());
    let mut values = built.learner.init(1);
    for step in 0..2 {
        let (update, _) = run(&mut built, &values, step);
        values[..UNITS * UNITS].copy_from_slice(&update[..UNITS * UNITS]);
    }
    for (index, weight) in values[..UNITS * UNITS].iter().enumerate() {
        let i = index / UNITS;
        let j = index % UNITS;
        let products = bits
            .chunks(UNITS)
            .map(|bits| if bits[i] == bits[j] { 1.0 } else { -1.0 });
        let expected = if i == j {
            0.0
        } else {
            products.sum::<f32>() / 3.0
        };
        assert!((weight - expected).abs() < 1e-6, "weight {i}, {j}");
    }
    let flip = |(index, bit): (usize, &f32)| if index % 8 == 0 { 1.0 - bit } else { *bit };
    built.batch.inputs =
        muster_trainer::Inputs::Features(bits.iter().enumerate().map(flip).collect());
    for (row, pattern) in infer(&built, &values).iter().zip(bits.chunks(UNITS)) {
        assert_eq!((row[0], &row[1..]), (0.125, pattern));
    }
}
