//! A test helper that compares an update rule with an independent f64 implementation of its
//! published formula.

use std::sync::Arc;

use super::{OptimizerSpec, Rule};
use crate::flat_params::{Group, Layout};
use crate::optimizer::Optimizer;

const STEPS: u64 = 50;
const LEARNING_RATE: f64 = 0.01;
const WEIGHT_DECAY: f64 = 0.1;

/// The inputs for one element at one step.
pub(super) struct Element {
    pub(super) parameter: f64,
    pub(super) gradient: f64,
    pub(super) learning_rate: f64,
    /// The weight decay; 0 for biases.
    pub(super) decay: f64,
    /// The step number, starting at 1.
    pub(super) t: f64,
}

pub(crate) fn layout() -> Layout {
    let mut layout = Layout::default();
    layout.push("w", [2, 3], Group::Weight);
    layout.push("running", [2], Group::Buffer);
    layout.push("b", [4], Group::Bias);
    layout
}

fn gradient(step: u64, element: usize) -> f64 {
    let wave = (step as f64 * 0.7 + element as f64 * 1.3).sin();
    f64::from((wave * 2.0 + 0.1) as f32)
}

/// Runs fifty steps with `rule` and with `formula`, and compares the results. `formula` returns an
/// element's new parameter value. `formula` also receives two mutable state values per element,
/// initially 0.
pub(super) fn assert_matches_formula(
    rule: impl Rule + 'static,
    formula: impl Fn(&mut [f64; 2], &Element) -> f64,
) {
    let rule: Arc<dyn Rule> = Arc::new(rule);
    let spec = OptimizerSpec {
        rule: Arc::clone(&rule),
        learning_rate: LEARNING_RATE,
        weight_decay: WEIGHT_DECAY,
    };
    let layout = layout();
    let start: Vec<f32> = (0..layout.len()).map(|i| i as f32 * 0.3 - 1.0).collect();
    let mut flat_params = start.clone();
    let mut optimizer = Optimizer::new(&spec, &layout);
    for t in 1..=STEPS {
        let gradient: Vec<f32> = (0..layout.len()).map(|i| gradient(t, i) as f32).collect();
        optimizer.step(&mut flat_params, &gradient, LEARNING_RATE, t);
    }
    for entry in layout.entries() {
        for i in entry.range() {
            if entry.group == Group::Buffer {
                let new = gradient(STEPS, i) as f32;
                assert_eq!(flat_params[i], new, "a buffer is set to its new value");
                continue;
            }
            let is_weight = entry.group == Group::Weight;
            let mut state = [0.0; 2];
            let start = f64::from(start[i]);
            let mut max_change = 0.0_f64;
            let expected = (1..=STEPS).fold(start, |parameter, t| {
                let element = Element {
                    parameter,
                    gradient: gradient(t, i),
                    learning_rate: LEARNING_RATE,
                    decay: if is_weight { WEIGHT_DECAY } else { 0.0 },
                    t: t as f64,
                };
                let next = formula(&mut state, &element);
                max_change = max_change.max((next - start).abs());
                next
            });
            let error = (f64::from(flat_params[i]) - expected).abs();
            // Fifty f32 updates of values up to 3, each with a few roundings of relative size
            // 2^-24.
            let actual = flat_params[i];
            assert!(
                error < 5e-6,
                "{rule:?}, element {i}: {actual} instead of {expected}"
            );
            assert!(max_change > 1e-4, "the formula must change element {i}");
        }
    }
}
