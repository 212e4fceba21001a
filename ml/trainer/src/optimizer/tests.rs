//! What becomes of the elements of an optimizer, whatever its rule is.

use super::*;
use crate::optimizers::adam::Moments;
use crate::optimizers::adamw::AdamW;
use crate::optimizers::sgd::Sgd;

const LEARNING_RATE: f64 = 0.01;

/// Puts another entry in front of the same entries, so that segments begin and end elsewhere in them.
#[test]
fn where_segments_begin_and_end_changes_no_bit() {
    let spec = OptimizerSpec {
        rule: Arc::new(AdamW(Moments::default())),
        learning_rate: LEARNING_RATE,
        weight_decay: 0.1,
    };
    let arena_behind = |num_before: usize| {
        let mut layout = Layout::default();
        layout.push("before", [num_before], Group::Bias);
        layout.push("w", [70, 1000], Group::Weight);
        layout.push("running", [500], Group::Buffer);
        layout.push("b", [3000], Group::Bias);
        let mut arena: Vec<f32> = (0..layout.len())
            .map(|i| value(i + 1000 - num_before))
            .collect();
        let mut optimizer = Optimizer::new(&spec, &layout);
        for t in 1..=3 {
            let gradient = (0..layout.len()).map(|i| value((i + 1000 - num_before) * t as usize));
            optimizer.step(&mut arena, &gradient.collect::<Vec<_>>(), LEARNING_RATE, t);
        }
        arena.split_off(num_before)
    };
    fn value(i: usize) -> f32 {
        (i * 37 % 1009) as f32 * 0.001 - 0.5
    }
    let (few, many) = (arena_behind(1), arena_behind(777));
    assert!(
        few.iter()
            .zip(&many)
            .all(|(a, b)| a.to_bits() == b.to_bits())
    );
}

#[test]
fn a_segment_that_is_given_on_goes_on_where_it_was() {
    let spec = OptimizerSpec {
        rule: Arc::new(Sgd { momentum: 0.9 }),
        learning_rate: LEARNING_RATE,
        weight_decay: 0.0,
    };
    let mut layout = Layout::default();
    layout.push("w", [40, 1024], Group::Weight);
    let mut giver = Optimizer::new(&spec, &layout);
    let mut taker = giver.clone();
    taker.keep(&BTreeSet::from([3]));
    let mut arena = vec![0.25; layout.len()];
    giver.step(&mut arena, &vec![0.5; layout.len()], LEARNING_RATE, 1);
    assert!(taker.take_all(vec![(7, giver.state().segments[&7].clone())]));
    assert!(
        !taker.take_all(vec![(8, vec![0.0; 5])]),
        "no segment has five values"
    );
    assert_eq!(taker.state().segments.keys().collect::<Vec<_>>(), [&3, &7]);
    assert_eq!(taker.state().digest(7), giver.state().digest(7));
    assert_ne!(taker.state().digest(3), giver.state().digest(3));
    assert_eq!(
        (taker.state().digest(4), taker.state().hash()),
        (None, None)
    );
    assert!(giver.state().hash().is_some());
}
