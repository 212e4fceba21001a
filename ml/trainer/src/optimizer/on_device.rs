//! An optimizer whose state is in device memory. An update launches one kernel per span of adjacent
//! segments, and is bitwise identical to the host [`Optimizer`](super::Optimizer).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use muster_cluster::segments::NUM_SEGMENTS;
use muster_tensor::{Device, Tensor};

use super::{State, update_elements};
use crate::clip;
use crate::device::{self, Groups, Scale};
use crate::finite::VectorStats;
use crate::flat_params::Layout;
use crate::optimizers::{DeviceUpdate, OptimizerSpec, Rule, Update};
use crate::segments::SegmentLayout;
use crate::vector::{DeviceError, to_device, to_host};

/// An optimizer with its state in device memory.
#[derive(Debug)]
pub(crate) struct DeviceOptimizer {
    rule: Arc<dyn Rule>,
    weight_decay: f64,
    layout: Layout,
    segment_layout: SegmentLayout,
    vector_names: &'static [&'static str],
    groups: Groups,
    device: Device,
    /// This rank's segments, in order and grouped into spans of adjacent segments.
    spans: Vec<SegmentSpan>,
}

/// Adjacent segments that share one tensor per state vector.
#[derive(Debug)]
struct SegmentSpan {
    segments: Range<u32>,
    /// The span's part of each state vector.
    vectors: Vec<Tensor<1>>,
}

impl DeviceOptimizer {
    /// Creates an optimizer with zeroed state for all segments.
    pub(crate) fn new(spec: &OptimizerSpec, layout: &Layout, device: &Device) -> Self {
        let vector_names = spec.rule.vectors();
        let zeros = || Tensor::zeros([layout.len()], device);
        Self {
            rule: Arc::clone(&spec.rule),
            weight_decay: spec.weight_decay,
            layout: layout.clone(),
            segment_layout: SegmentLayout::new(layout.len()),
            vector_names,
            groups: Groups::new(layout, device),
            device: device.clone(),
            spans: vec![SegmentSpan {
                segments: 0..NUM_SEGMENTS,
                vectors: vector_names.iter().map(|_| zeros()).collect(),
            }],
        }
    }

    pub(crate) fn vector_names(&self) -> &'static [&'static str] {
        self.vector_names
    }

    pub(crate) fn segment_indices(&self) -> Vec<u32> {
        let segments = self.spans.iter().flat_map(|span| span.segments.clone());
        segments.collect()
    }

    /// Computes the norm of `values / divisor` and finds the first non-finite value.
    pub(crate) fn vector_stats(
        &self,
        values: &Tensor<1>,
        divisor: f32,
    ) -> Result<VectorStats, DeviceError> {
        device::vector_stats(values, &self.groups, divisor)
    }

    /// Returns the element range of adjacent segments.
    fn elements(&self, segments: &Range<u32>) -> Range<usize> {
        self.segment_layout.range(segments.start).start
            ..self.segment_layout.range(segments.end - 1).end
    }

    /// Returns a segment's part of each vector, concatenated, or `None` if this rank does not hold
    /// the segment.
    pub(crate) fn segment(&self, segment: u32) -> Result<Option<Vec<f32>>, DeviceError> {
        let Some(span) = self
            .spans
            .iter()
            .find(|span| span.segments.contains(&segment))
        else {
            return Ok(None);
        };
        let start = self.elements(&span.segments).start;
        let range = self.segment_layout.range(segment);
        let range = range.start - start..range.end - start;
        let mut values = Vec::with_capacity(range.len() * span.vectors.len());
        for vector in &span.vectors {
            if !range.is_empty() {
                values.extend(to_host(&vector.clone().slice_dim(0, range.clone()))?);
            }
        }
        Ok(Some(values))
    }

    /// Copies the state of this rank's segments to the host.
    pub(crate) fn state(&self) -> Result<State, DeviceError> {
        let mut segments = BTreeMap::new();
        for segment in self.segment_indices() {
            segments.insert(segment, self.segment(segment)?.unwrap_or_default().into());
        }
        Ok(State {
            vector_names: self.vector_names,
            segments,
        })
    }

    /// Drops the segments that are not in `retained`.
    pub(crate) fn retain_segments(&mut self, retained: &BTreeSet<u32>) {
        let mut segments = self.split_spans();
        segments.retain(|segment, _| retained.contains(segment));
        self.merge_spans(segments);
    }

    /// Stores the values of segments, by index. Stores nothing and returns `false` if any has the
    /// wrong length.
    pub(crate) fn insert_segments(&mut self, values: Vec<(u32, Vec<f32>)>) -> bool {
        let is_valid = values.iter().all(|(segment, values)| {
            let expected = self.vector_names.len() * self.segment_layout.range(*segment).len();
            *segment < NUM_SEGMENTS && values.len() == expected
        });
        if is_valid {
            let mut segments = self.split_spans();
            for (segment, values) in values {
                let len = self.segment_layout.range(segment).len().max(1);
                let parts = values.chunks(len);
                let mut vectors: Vec<_> = parts
                    .map(|part| to_device(part.to_vec(), &self.device))
                    .collect();
                vectors.resize_with(self.vector_names.len(), || Tensor::zeros([0], &self.device));
                segments.insert(segment, vectors);
            }
            self.merge_spans(segments);
        }
        is_valid
    }

    /// Splits all spans into segments and returns each segment's vectors.
    fn split_spans(&mut self) -> BTreeMap<u32, Vec<Tensor<1>>> {
        let mut segments = BTreeMap::new();
        for span in std::mem::take(&mut self.spans) {
            let start = self.elements(&span.segments).start;
            for segment in span.segments {
                let range = self.segment_layout.range(segment);
                let range = range.start - start..range.end - start;
                let part = |vector: &Tensor<1>| {
                    if range.is_empty() {
                        Tensor::zeros([0], &self.device)
                    } else {
                        vector.clone().slice_dim(0, range.clone())
                    }
                };
                segments.insert(segment, span.vectors.iter().map(part).collect());
            }
        }
        segments
    }

    /// Merges adjacent segments into spans; the inverse of [`Self::split_spans`].
    fn merge_spans(&mut self, segments: BTreeMap<u32, Vec<Tensor<1>>>) {
        let mut spans: Vec<(Range<u32>, Vec<Vec<Tensor<1>>>)> = Vec::new();
        for (segment, vectors) in segments {
            match spans.last_mut() {
                Some((span, parts)) if span.end == segment => {
                    span.end += 1;
                    parts.push(vectors);
                }
                _ => spans.push((segment..segment + 1, vec![vectors])),
            }
        }
        let spans = spans.into_iter().map(|(segments, parts)| SegmentSpan {
            segments,
            vectors: (0..self.vector_names.len())
                .map(|index| {
                    let parts = parts.iter().map(|vectors| vectors[index].clone());
                    let parts: Vec<_> = parts.filter(|part| part.num_elements() > 0).collect();
                    match parts.len() {
                        0 => Tensor::zeros([0], &self.device),
                        _ => Tensor::cat(parts, 0),
                    }
                })
                .collect(),
        });
        self.spans = spans.collect();
    }

    /// Applies update number `t` (starting at 1) to this rank's segments and returns the new
    /// parameters. `grad_sums` is the sum of `num_shards` gradients, one per slice of the global
    /// batch, and their mean is scaled by the clipping `factor`.
    pub(crate) fn step(
        &mut self,
        parameters: &Tensor<1>,
        grad_sums: &Tensor<1>,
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
        let mut spans = std::mem::take(&mut self.spans);
        let mut parts = Vec::new();
        let mut next = 0;
        for span in &mut spans {
            let range = self.elements(&span.segments);
            if range.is_empty() {
                continue;
            }
            if next < range.start {
                parts.push(parameters.clone().slice_dim(0, next..range.start));
            }
            next = range.end;
            let covers_all_parameters = range == (0..len);
            let slice = |vector: &Tensor<1>| {
                if covers_all_parameters {
                    vector.clone()
                } else {
                    vector.clone().slice_dim(0, range.clone())
                }
            };
            parts.push(self.update(span, [slice(parameters), slice(grad_sums)], scale, update)?);
        }
        self.spans = spans;
        if next < len {
            parts.push(parameters.clone().slice_dim(0, next..len));
        }
        Ok(match parts.len() {
            1 => parts.remove(0),
            _ => Tensor::cat(parts, 0),
        })
    }

    /// Updates one span with the rule's kernel, or on the host if the rule has no kernel.
    fn update(
        &self,
        span: &mut SegmentSpan,
        [parameters, grad_sums]: [Tensor<1>; 2],
        scale: Scale,
        update: Update,
    ) -> Result<Tensor<1>, DeviceError> {
        let range = self.elements(&span.segments);
        let elements = DeviceUpdate {
            grad_sums: grad_sums.clone(),
            scale,
            parameters: parameters.clone(),
            state: &span.vectors,
            groups: &self.groups.slice(&range),
        };
        if let Some((updated, vectors)) = self.rule.update_on_device(update, elements) {
            span.vectors = vectors;
            return Ok(updated);
        }
        let mut parameters = to_host(&parameters)?;
        let grad_sums = to_host(&grad_sums)?.into_iter();
        let mut gradient: Vec<f32> = grad_sums.map(|sum| sum / scale.num_shards).collect();
        if scale.factor != 1.0 {
            clip::scale(&self.layout, &mut gradient, range.clone(), scale.factor);
        }
        let mut state = Vec::with_capacity(range.len() * span.vectors.len());
        for vector in &span.vectors {
            state.extend(to_host(vector)?);
        }
        let elements = (&mut parameters[..], &gradient[..], &mut state[..]);
        update_elements(&*self.rule, &self.layout, &range, update, elements);
        let vectors = state.chunks(range.len()).map(<[f32]>::to_vec);
        span.vectors = vectors
            .map(|vector| to_device(vector, &self.device))
            .collect();
        Ok(to_device(parameters, &self.device))
    }
}
