//! An optimizer and its state.
//!
//! The model's parameters are stored in one flat buffer, which is divided into a fixed number of
//! contiguous segments. Optimizer state is stored per segment, so that it can be sharded across
//! ranks as in ZeRO-1.
//!
//! See [`crate::optimizers`] for the update rules, [`crate::clip`] for gradient clipping and
//! [`crate::schedule`] for learning rate schedules.

mod any;
#[cfg(feature = "cube")]
mod on_device;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use muster_cluster::segments::NUM_SEGMENTS;
pub use muster_training::optimizer_state::{State, digest};

pub(crate) use self::any::AnyOptimizer;
#[cfg(feature = "cube")]
pub(crate) use self::on_device::DeviceOptimizer;
use crate::flat_params::{Group, Layout};
use crate::optimizers::{OptimizerSpec, Rule, Update};
use crate::segments::{self, SegmentLayout};

/// An optimizer with its state in host memory.
#[derive(Clone, Debug)]
pub struct Optimizer {
    rule: Arc<dyn Rule>,
    weight_decay: f64,
    layout: Layout,
    segment_layout: SegmentLayout,
    state: State,
}

impl Optimizer {
    /// Creates an optimizer with zeroed state for a parameter buffer with `layout`.
    #[must_use]
    pub fn new(spec: &OptimizerSpec, layout: &Layout) -> Self {
        let mut optimizer = Self::new_unallocated(spec, layout);
        for (segment, values) in &mut optimizer.state.segments {
            let len = optimizer.segment_layout.range(*segment).len();
            *values = Arc::new(vec![0.0; spec.rule.vectors().len() * len]);
        }
        optimizer
    }

    /// Creates an optimizer without allocating state, because the full state may not fit in memory.
    /// The values of its segments must be supplied later.
    pub(crate) fn new_unallocated(spec: &OptimizerSpec, layout: &Layout) -> Self {
        let vector_names = spec.rule.vectors();
        let segment_layout = SegmentLayout::new(layout.len());
        Self {
            rule: Arc::clone(&spec.rule),
            weight_decay: spec.weight_decay,
            layout: layout.clone(),
            segment_layout,
            state: State {
                vector_names,
                segments: segments::all()
                    .map(|segment| (segment, Arc::default()))
                    .collect(),
            },
        }
    }

    /// Returns the state of the segments that this rank holds.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Drops the segments that are not in `retained`.
    pub fn retain_segments(&mut self, retained: &BTreeSet<u32>) {
        self.state
            .segments
            .retain(|segment, _| retained.contains(segment));
    }

    /// Stores the values of segments, by index. Stores nothing and returns `false` if any has the
    /// wrong length.
    pub(crate) fn insert_segments(&mut self, values: Vec<(u32, Vec<f32>)>) -> bool {
        let is_valid = values.iter().all(|(segment, values)| {
            let expected =
                self.state.vector_names.len() * self.segment_layout.range(*segment).len();
            values.len() == expected && *segment < NUM_SEGMENTS
        });
        if is_valid {
            for (segment, values) in values {
                self.state.segments.insert(segment, Arc::new(values));
            }
        }
        is_valid
    }

    /// Applies update number `t` to all of this rank's segments; see [`Self::step_segment`].
    ///
    /// # Panics
    /// Panics if a slice's length differs from the layout's, or if `t` is 0.
    pub fn step(&mut self, flat_params: &mut [f32], gradient: &[f32], learning_rate: f64, t: u64) {
        assert!(
            flat_params.len() == self.layout.len() && gradient.len() == self.layout.len(),
            "parameters and gradient must have the layout's length"
        );
        let held: Vec<u32> = self.state.segments.keys().copied().collect();
        for segment in held {
            let range = self.segment_layout.range(segment);
            let parameters = &mut flat_params[range.clone()];
            let gradient = &gradient[range];
            self.step_segment(segment, parameters, gradient, learning_rate, t);
        }
    }

    /// Applies update number `t` (starting at 1) to the `parameters` of one segment. Weights and
    /// biases are updated by the rule. Buffers, such as batch norm running statistics, have no
    /// gradient: `gradient` holds their new values, averaged over the shards, and these are copied.
    ///
    /// Weight decay does not apply to biases and buffers.
    ///
    /// # Panics
    /// Panics if this rank does not hold the segment, a slice's length differs from the segment's,
    /// or `t` is 0.
    pub fn step_segment(
        &mut self,
        segment: u32,
        parameters: &mut [f32],
        gradient: &[f32],
        learning_rate: f64,
        t: u64,
    ) {
        let range = self.segment_layout.range(segment);
        assert!(
            parameters.len() == range.len() && gradient.len() == range.len(),
            "parameters and gradient must have the segment's length"
        );
        assert!(t > 0, "update numbers start at 1");
        let state = self.state.segments.get_mut(&segment);
        let state = Arc::make_mut(state.expect("only segments held by this rank are updated"));
        let update = Update {
            learning_rate,
            decay: self.weight_decay,
            t,
        };
        let elements = (parameters, gradient, &mut state[..]);
        update_elements(&*self.rule, &self.layout, &range, update, elements);
    }
}

/// Updates the parameters in `range`. The `parameters` and `gradient` slices cover exactly that
/// range, and `state` covers it once per state vector. `update.decay` applies only to weights.
fn update_elements(
    rule: &dyn Rule,
    layout: &Layout,
    range: &Range<usize>,
    update: Update,
    (parameters, gradient, state): (&mut [f32], &[f32], &mut [f32]),
) {
    for (entry, overlap) in layout.entries_in(range.clone()) {
        let overlap = overlap.start - range.start..overlap.end - range.start;
        let parameters = &mut parameters[overlap.clone()];
        let gradient = &gradient[overlap.clone()];
        let decay = match entry.group {
            Group::Weight => update.decay,
            Group::Bias => 0.0,
            Group::Buffer => {
                parameters.copy_from_slice(gradient);
                continue;
            }
        };
        let mut state = state_slices(state, range.len(), &overlap);
        rule.update(Update { decay, ..update }, parameters, gradient, &mut state);
    }
}

/// Splits a segment's `state` into its vectors, each of length `len`, and slices each by `range`.
fn state_slices<'a>(state: &'a mut [f32], len: usize, range: &Range<usize>) -> Vec<&'a mut [f32]> {
    let vectors = state.chunks_mut(len.max(1));
    vectors.map(|vector| &mut vector[range.clone()]).collect()
}

#[cfg(test)]
mod tests;
