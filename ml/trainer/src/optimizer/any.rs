//! A common interface to the host and device optimizers.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

#[cfg(feature = "cube")]
use super::DeviceOptimizer;
use super::{Optimizer, State};
use crate::vector::DeviceError;

/// The optimizer of a job, on the same device as the parameter buffer.
#[derive(Debug)]
pub(crate) enum AnyOptimizer {
    Host(Optimizer),
    #[cfg(feature = "cube")]
    Device(DeviceOptimizer),
}

impl AnyOptimizer {
    /// Returns the host optimizer, or `None` if the optimizer is on a device.
    #[cfg(test)]
    pub(crate) fn host(&self) -> Option<&Optimizer> {
        match self {
            AnyOptimizer::Host(optimizer) => Some(optimizer),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(_) => None,
        }
    }

    /// Returns the names of the state vectors.
    pub(crate) fn vector_names(&self) -> &'static [&'static str] {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.state().vector_names,
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.vector_names(),
        }
    }

    /// Returns the indices of this rank's segments, in order.
    pub(crate) fn segment_indices(&self) -> Vec<u32> {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.state().segments.keys().copied().collect(),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.segment_indices(),
        }
    }

    /// Returns a segment's values in the format of [`State::segments`], or `None` if this rank does
    /// not hold it.
    pub(crate) fn segment(&self, segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError> {
        match self {
            AnyOptimizer::Host(optimizer) => {
                let values = optimizer.state().segments.get(&segment);
                Ok(values.map(|values| Cow::Borrowed(&values[..])))
            }
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => Ok(optimizer.segment(segment)?.map(Cow::Owned)),
        }
    }

    /// Like [`Self::segment`], but the returned values are unaffected by later updates.
    pub(crate) fn shared_segment(
        &self,
        segment: u32,
    ) -> Result<Option<Arc<Vec<f32>>>, DeviceError> {
        match self {
            AnyOptimizer::Host(optimizer) => Ok(optimizer.state().segments.get(&segment).cloned()),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => Ok(optimizer.segment(segment)?.map(Arc::new)),
        }
    }

    /// Returns the state of this rank's segments, in host memory.
    pub(crate) fn state(&self) -> Result<Cow<'_, State>, DeviceError> {
        match self {
            AnyOptimizer::Host(optimizer) => Ok(Cow::Borrowed(optimizer.state())),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => Ok(Cow::Owned(optimizer.state()?)),
        }
    }

    /// Drops the segments that are not in `retained`.
    pub(crate) fn retain_segments(&mut self, retained: &BTreeSet<u32>) {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.retain_segments(retained),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.retain_segments(retained),
        }
    }

    /// Stores the values of segments, by index. Stores nothing and returns `false` if any has the
    /// wrong length.
    pub(crate) fn insert_segments(&mut self, values: Vec<(u32, Vec<f32>)>) -> bool {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.insert_segments(values),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.insert_segments(values),
        }
    }
}
