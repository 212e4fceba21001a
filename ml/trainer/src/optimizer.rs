//! An optimizer with its state: which elements it has of which vector, in which segments, and where. How
//! elements follow their gradient is said by a rule ([`crate::optimizers`]). Not here: where the gradient
//! comes from, how it is clipped ([`crate::clip`]), and how the learning rate moves ([`crate::schedule`]).

mod any;
#[cfg(feature = "cube")]
mod on_device;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};

pub(crate) use self::any::AnyOptimizer;
#[cfg(feature = "cube")]
pub(crate) use self::on_device::DeviceOptimizer;
use crate::arena::{Group, Layout};
use crate::optimizers::{OptimizerSpec, Rule, Update};
use crate::segments::{self, Cut};

/// An optimizer on the host, with its state.
#[derive(Clone, Debug)]
pub struct Optimizer {
    rule: Arc<dyn Rule>,
    weight_decay: f64,
    layout: Layout,
    cut: Cut,
    state: State,
}

/// The state of an optimizer, or the segments of it that a rank keeps.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// The names of its vectors ([`Rule::vectors`]), each with one number for every element of the arena,
    /// which is zero over buffers.
    pub vectors: &'static [&'static str],
    /// By the number of a segment: its elements of each vector, one vector after the other.
    pub segments: BTreeMap<u32, Vec<f32>>,
}

impl State {
    /// BLAKE3 over a segment: for each vector its name and the segment's part of it, each preceded by
    /// its length. `None` where the segment is not kept.
    #[must_use]
    pub fn digest(&self, segment: u32) -> Option<[u8; 32]> {
        Some(digest(self.vectors, self.segments.get(&segment)?))
    }

    /// BLAKE3 of the whole state, in hex; `None` where it is not all here.
    #[must_use]
    pub fn hash(&self) -> Option<String> {
        let digests: Option<Vec<_>> = segments::all()
            .map(|segment| self.digest(segment))
            .collect();
        Some(optimizer_hash(&digests?))
    }

    /// The number of values that are kept.
    #[must_use]
    pub fn num_values(&self) -> usize {
        self.segments.values().map(Vec::len).sum()
    }
}

/// BLAKE3 over the values of a segment, as [`State::digest`] has it.
pub(crate) fn digest(vectors: &[&str], values: &[f32]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    let len = values.len() / vectors.len().max(1);
    for (name, part) in vectors.iter().zip(values.chunks(len.max(1))) {
        hasher.update(&(name.len() as u64).to_le_bytes());
        hasher.update(name.as_bytes());
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(bytemuck::cast_slice(part));
    }
    hasher.finalize().into()
}

impl Optimizer {
    /// An optimizer that has made no step, for an arena of that layout.
    #[must_use]
    pub fn new(spec: &OptimizerSpec, layout: &Layout) -> Self {
        let mut optimizer = Self::without_values(spec, layout);
        for (segment, values) in &mut optimizer.state.segments {
            *values = vec![0.0; spec.rule.vectors().len() * optimizer.cut.range(*segment).len()];
        }
        optimizer
    }

    /// One that is yet to be given the values of the segments that it keeps: all may be more than there is room for.
    pub(crate) fn without_values(spec: &OptimizerSpec, layout: &Layout) -> Self {
        let (vectors, cut) = (spec.rule.vectors(), Cut::new(layout.len()));
        Self {
            rule: Arc::clone(&spec.rule),
            weight_decay: spec.weight_decay,
            layout: layout.clone(),
            cut,
            state: State {
                vectors,
                segments: segments::all()
                    .map(|segment| (segment, Vec::new()))
                    .collect(),
            },
        }
    }

    /// The state, as far as it is kept.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Gives up the segments that are not `kept`.
    pub fn keep(&mut self, kept: &BTreeSet<u32>) {
        self.state
            .segments
            .retain(|segment, _| kept.contains(segment));
    }

    /// Takes over the values of segments, by their numbers. Takes none, and returns `false`, where one of
    /// them has the wrong length.
    pub(crate) fn take_all(&mut self, values: Vec<(u32, Vec<f32>)>) -> bool {
        let fits = values.iter().all(|(segment, values)| {
            let expected = self.state.vectors.len() * self.cut.range(*segment).len();
            values.len() == expected && *segment < NUM_SEGMENTS
        });
        if fits {
            self.state.segments.extend(values);
        }
        fits
    }

    /// Makes update number `t` of the elements of all segments that are kept, as
    /// [`Self::step_segment`] does.
    ///
    /// # Panics
    /// When a slice is not as long as the layout, or `t` is 0.
    pub fn step(&mut self, arena: &mut [f32], gradient: &[f32], learning_rate: f64, t: u64) {
        assert!(
            arena.len() == self.layout.len() && gradient.len() == self.layout.len(),
            "both are as long as the layout"
        );
        let kept: Vec<u32> = self.state.segments.keys().copied().collect();
        for segment in kept {
            let range = self.cut.range(segment);
            let (parameters, gradient) = (&mut arena[range.clone()], &gradient[range]);
            self.step_segment(segment, parameters, gradient, learning_rate, t);
        }
    }

    /// Makes update number `t`, counted from 1, of the elements of one segment that is kept, whose
    /// parameters and gradients these are: moves weights and biases along the gradient, and sets
    /// buffers to it, since for a buffer a "gradient" is the mean of the new values.
    ///
    /// Biases and buffers do not decay.
    ///
    /// # Panics
    /// When the segment is not kept, a slice is not as long as the segment, or `t` is 0.
    pub fn step_segment(
        &mut self,
        segment: u32,
        parameters: &mut [f32],
        gradient: &[f32],
        learning_rate: f64,
        t: u64,
    ) {
        let range = self.cut.range(segment);
        assert!(
            parameters.len() == range.len() && gradient.len() == range.len(),
            "both are as long as the segment"
        );
        assert!(t > 0, "updates are counted from 1");
        let state = self.state.segments.get_mut(&segment);
        let state = state.expect("a segment that is updated is kept");
        let update = Update {
            learning_rate,
            decay: self.weight_decay,
            t,
        };
        let elements = (parameters, gradient, &mut state[..]);
        update_elements(&*self.rule, &self.layout, &range, update, elements);
    }
}

/// Makes one update of the elements of `range`: parameters, their gradient, and their part of each vector of
/// the state, one vector after the other. `update` has the decay of weights.
fn update_elements(
    rule: &dyn Rule,
    layout: &Layout,
    range: &Range<usize>,
    update: Update,
    (parameters, gradient, state): (&mut [f32], &[f32], &mut [f32]),
) {
    for (entry, inside) in layout.entries_in(range.clone()) {
        let inside = inside.start - range.start..inside.end - range.start;
        let (parameters, gradient) = (&mut parameters[inside.clone()], &gradient[inside.clone()]);
        let decay = match entry.group {
            Group::Weight => update.decay,
            Group::Bias => 0.0,
            Group::Buffer => {
                parameters.copy_from_slice(gradient);
                continue;
            }
        };
        let mut state = parts(state, range.len(), &inside);
        rule.update(Update { decay, ..update }, parameters, gradient, &mut state);
    }
}

/// The same elements of each vector of a segment of `len` elements.
fn parts<'a>(state: &'a mut [f32], len: usize, inside: &Range<usize>) -> Vec<&'a mut [f32]> {
    let vectors = state.chunks_mut(len.max(1));
    vectors.map(|vector| &mut vector[inside.clone()]).collect()
}

#[cfg(test)]
mod tests;
