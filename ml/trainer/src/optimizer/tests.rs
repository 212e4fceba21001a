//! Tests of sharded optimizer state, which is split into 32 contiguous slices called segments. The
//! tested behaviour is the same for every update rule.

use super::*;
use crate::optimizers::adam::Moments;
use crate::optimizers::adamw::AdamW;
use crate::optimizers::sgd::Sgd;

const LEARNING_RATE: f64 = 0.01;

/// Prepends a tensor of varying size, which shifts the segment boundaries within the other tensors.
#[test]
fn segment_boundaries_do_not_affect_results() {
    let spec = OptimizerSpec {
        rule: Arc::new(AdamW(Moments::default())),
        learning_rate: LEARNING_RATE,
        weight_decay: 0.1,
    };
    let parameters_with_prefix = |num_before: usize| {
        let mut layout = Layout::default();
        layout.push("before", [num_before], Group::Bias);
        layout.push("w", [70, 1000], Group::Weight);
        layout.push("running", [500], Group::Buffer);
        layout.push("b", [3000], Group::Bias);
        let mut flat_params: Vec<f32> = (0..layout.len())
            .map(|i| value(i + 1000 - num_before))
            .collect();
        let mut optimizer = Optimizer::new(&spec, &layout);
        for t in 1..=3 {
            let gradient = (0..layout.len()).map(|i| value((i + 1000 - num_before) * t as usize));
            optimizer.step(
                &mut flat_params,
                &gradient.collect::<Vec<_>>(),
                LEARNING_RATE,
                t,
            );
        }
        flat_params.split_off(num_before)
    };
    fn value(i: usize) -> f32 {
        (i * 37 % 1009) as f32 * 0.001 - 0.5
    }
    let small_prefix = parameters_with_prefix(1);
    let large_prefix = parameters_with_prefix(777);
    assert!(
        small_prefix
            .iter()
            .zip(&large_prefix)
            .all(|(a, b)| a.to_bits() == b.to_bits())
    );
}

#[test]
fn transferred_segment_keeps_its_state() {
    let spec = OptimizerSpec {
        rule: Arc::new(Sgd { momentum: 0.9 }),
        learning_rate: LEARNING_RATE,
        weight_decay: 0.0,
    };
    let mut layout = Layout::default();
    layout.push("w", [40, 1024], Group::Weight);
    let mut sender = Optimizer::new(&spec, &layout);
    let mut receiver = sender.clone();
    receiver.retain_segments(&BTreeSet::from([3]));
    let mut flat_params = vec![0.25; layout.len()];
    sender.step(&mut flat_params, &vec![0.5; layout.len()], LEARNING_RATE, 1);
    assert!(receiver.insert_segments(vec![(7, sender.state().segments[&7].to_vec())]));
    assert!(
        !receiver.insert_segments(vec![(8, vec![0.0; 5])]),
        "no segment has five values"
    );
    assert_eq!(
        receiver.state().segments.keys().collect::<Vec<_>>(),
        [&3, &7]
    );
    assert_eq!(receiver.state().digest(7), sender.state().digest(7));
    assert_ne!(receiver.state().digest(3), sender.state().digest(3));
    assert_eq!(
        (receiver.state().digest(4), receiver.state().hash()),
        (None, None)
    );
    assert!(sender.state().hash().is_some());
}
