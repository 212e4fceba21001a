//! An optimizer whose state is in device memory. An update launches one kernel per run of adjacent
//! segments, and is bitwise identical to the host [`Optimizer`](super::Optimizer).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use muster_cluster::segments::NUM_SEGMENTS;
use muster_tensor::{Device, Tensor};

use super::{State, update_elements};
use crate::arena::Layout;
use crate::clip;
use crate::device::{self, Groups, Scale};
use crate::finite::VectorFacts;
use crate::optimizers::{OnDevice, OptimizerSpec, Rule, Update};
use crate::segments::Cut;
use crate::vector::{DeviceError, to_device, to_host};

/// An optimizer with its state in device memory.
#[derive(Debug)]
pub(crate) struct DeviceOptimizer {
    rule: Arc<dyn Rule>,
    weight_decay: f64,
    layout: Layout,
    cut: Cut,
    vectors: &'static [&'static str],
    groups: Groups,
    device: Device,
    /// The segments held, in order and grouped into runs of adjacent segments.
    runs: Vec<SegmentRun>,
}

/// Adjacent segments that share one tensor per state vector.
#[derive(Debug)]
struct SegmentRun {
    segments: Range<u32>,
    /// The run's part of each state vector.
    vectors: Vec<Tensor<1>>,
}

impl DeviceOptimizer {
    /// Creates an optimizer with zeroed state for all segments.
    pub(crate) fn new(spec: &OptimizerSpec, layout: &Layout, device: &Device) -> Self {
        let vectors = spec.rule.vectors();
        let zeros = || Tensor::zeros([layout.len()], device);
        Self {
            rule: Arc::clone(&spec.rule),
            weight_decay: spec.weight_decay,
            layout: layout.clone(),
            cut: Cut::new(layout.len()),
            vectors,
            groups: Groups::new(layout, device),
            device: device.clone(),
            runs: vec![SegmentRun {
                segments: 0..NUM_SEGMENTS,
                vectors: vectors.iter().map(|_| zeros()).collect(),
            }],
        }
    }

    pub(crate) fn vectors(&self) -> &'static [&'static str] {
        self.vectors
    }

    pub(crate) fn kept(&self) -> Vec<u32> {
        let segments = self.runs.iter().flat_map(|run| run.segments.clone());
        segments.collect()
    }

    /// Computes the norm of `values / divisor` and finds the first non-finite value.
    pub(crate) fn facts(
        &self,
        values: &Tensor<1>,
        divisor: f32,
    ) -> Result<VectorFacts, DeviceError> {
        device::facts(values, &self.groups, divisor)
    }

    /// Returns the arena range of adjacent segments.
    fn elements(&self, segments: &Range<u32>) -> Range<usize> {
        self.cut.range(segments.start).start..self.cut.range(segments.end - 1).end
    }

    /// Returns a segment's part of each vector, concatenated, or `None` if the segment is not held.
    pub(crate) fn segment(&self, segment: u32) -> Result<Option<Vec<f32>>, DeviceError> {
        let Some(run) = self.runs.iter().find(|run| run.segments.contains(&segment)) else {
            return Ok(None);
        };
        let start = self.elements(&run.segments).start;
        let range = self.cut.range(segment);
        let range = range.start - start..range.end - start;
        let mut values = Vec::with_capacity(range.len() * run.vectors.len());
        for vector in &run.vectors {
            if !range.is_empty() {
                values.extend(to_host(&vector.clone().slice_dim(0, range.clone()))?);
            }
        }
        Ok(Some(values))
    }

    /// Copies the state of the segments held to the host.
    pub(crate) fn state(&self) -> Result<State, DeviceError> {
        let mut segments = BTreeMap::new();
        for segment in self.kept() {
            segments.insert(segment, self.segment(segment)?.unwrap_or_default());
        }
        Ok(State {
            vectors: self.vectors,
            segments,
        })
    }

    /// Drops the segments that are not in `kept`.
    pub(crate) fn keep(&mut self, kept: &BTreeSet<u32>) {
        let mut segments = self.split_runs();
        segments.retain(|segment, _| kept.contains(segment));
        self.join_runs(segments);
    }

    /// Stores the values of segments, by index. Stores nothing and returns `false` if any has the
    /// wrong length.
    pub(crate) fn take(&mut self, values: Vec<(u32, Vec<f32>)>) -> bool {
        let fits = values.iter().all(|(segment, values)| {
            let expected = self.vectors.len() * self.cut.range(*segment).len();
            *segment < NUM_SEGMENTS && values.len() == expected
        });
        if fits {
            let mut segments = self.split_runs();
            for (segment, values) in values {
                let len = self.cut.range(segment).len().max(1);
                let parts = values.chunks(len);
                let mut vectors: Vec<_> = parts
                    .map(|part| to_device(part.to_vec(), &self.device))
                    .collect();
                vectors.resize_with(self.vectors.len(), || Tensor::zeros([0], &self.device));
                segments.insert(segment, vectors);
            }
            self.join_runs(segments);
        }
        fits
    }

    /// Splits all runs into segments and returns each segment's vectors.
    fn split_runs(&mut self) -> BTreeMap<u32, Vec<Tensor<1>>> {
        let mut segments = BTreeMap::new();
        for run in std::mem::take(&mut self.runs) {
            let start = self.elements(&run.segments).start;
            for segment in run.segments {
                let range = self.cut.range(segment);
                let range = range.start - start..range.end - start;
                let part = |vector: &Tensor<1>| {
                    if range.is_empty() {
                        Tensor::zeros([0], &self.device)
                    } else {
                        vector.clone().slice_dim(0, range.clone())
                    }
                };
                segments.insert(segment, run.vectors.iter().map(part).collect());
            }
        }
        segments
    }

    /// Merges adjacent segments into runs; the inverse of [`Self::split_runs`].
    fn join_runs(&mut self, segments: BTreeMap<u32, Vec<Tensor<1>>>) {
        let mut runs: Vec<(Range<u32>, Vec<Vec<Tensor<1>>>)> = Vec::new();
        for (segment, vectors) in segments {
            match runs.last_mut() {
                Some((run, parts)) if run.end == segment => {
                    run.end += 1;
                    parts.push(vectors);
                }
                _ => runs.push((segment..segment + 1, vec![vectors])),
            }
        }
        let runs = runs.into_iter().map(|(segments, parts)| SegmentRun {
            segments,
            vectors: (0..self.vectors.len())
                .map(|at| {
                    let parts = parts.iter().map(|vectors| vectors[at].clone());
                    let parts: Vec<_> = parts.filter(|part| part.num_elements() > 0).collect();
                    match parts.len() {
                        0 => Tensor::zeros([0], &self.device),
                        _ => Tensor::cat(parts, 0),
                    }
                })
                .collect(),
        });
        self.runs = runs.collect();
    }

    /// Applies update number `t` (starting at 1) to all segments held and returns the new
    /// parameters. `sums` is the sum of `num_shards` contributions, and their mean is scaled by the
    /// clipping `factor`.
    pub(crate) fn step(
        &mut self,
        parameters: &Tensor<1>,
        sums: &Tensor<1>,
        num_shards: f32,
        factor: Option<f32>,
        learning_rate: f64,
        t: u64,
    ) -> Result<Tensor<1>, DeviceError> {
        let update = Update {
            learning_rate,
            decay: self.weight_decay,
            t,
        };
        let scale = Scale {
            num_shards,
            factor: factor.unwrap_or(1.0),
        };
        let len = parameters.num_elements();
        let mut runs = std::mem::take(&mut self.runs);
        let mut parts = Vec::new();
        let mut next = 0;
        for run in &mut runs {
            let range = self.elements(&run.segments);
            if range.is_empty() {
                continue;
            }
            if next < range.start {
                parts.push(parameters.clone().slice_dim(0, next..range.start));
            }
            next = range.end;
            let is_whole = range == (0..len);
            let of = |vector: &Tensor<1>| {
                if is_whole {
                    vector.clone()
                } else {
                    vector.clone().slice_dim(0, range.clone())
                }
            };
            parts.push(self.update(run, [of(parameters), of(sums)], scale, update)?);
        }
        self.runs = runs;
        if next < len {
            parts.push(parameters.clone().slice_dim(0, next..len));
        }
        Ok(match parts.len() {
            1 => parts.remove(0),
            _ => Tensor::cat(parts, 0),
        })
    }

    /// Updates one run with the rule's kernel, or on the host if the rule has no kernel.
    fn update(
        &self,
        run: &mut SegmentRun,
        [parameters, sums]: [Tensor<1>; 2],
        scale: Scale,
        update: Update,
    ) -> Result<Tensor<1>, DeviceError> {
        let range = self.elements(&run.segments);
        let elements = OnDevice {
            sums: sums.clone(),
            scale,
            parameters: parameters.clone(),
            state: &run.vectors,
            groups: &self.groups.part(&range),
        };
        if let Some((new, vectors)) = self.rule.update_on_device(update, elements) {
            run.vectors = vectors;
            return Ok(new);
        }
        let mut parameters = to_host(&parameters)?;
        let sums = to_host(&sums)?.into_iter();
        let mut gradient: Vec<f32> = sums.map(|sum| sum / scale.num_shards).collect();
        if scale.factor != 1.0 {
            clip::scale(&self.layout, &mut gradient, range.clone(), scale.factor);
        }
        let mut state = Vec::with_capacity(range.len() * run.vectors.len());
        for vector in &run.vectors {
            state.extend(to_host(vector)?);
        }
        let elements = (&mut parameters[..], &gradient[..], &mut state[..]);
        update_elements(&*self.rule, &self.layout, &range, update, elements);
        let vectors = state.chunks(range.len()).map(<[f32]>::to_vec);
        run.vectors = vectors
            .map(|vector| to_device(vector, &self.device))
            .collect();
        Ok(to_device(parameters, &self.device))
    }
}
