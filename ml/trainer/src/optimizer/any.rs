//! A common interface to the host and device optimizers.

use std::borrow::Cow;
use std::collections::BTreeSet;

#[cfg(feature = "cube")]
use super::DeviceOptimizer;
use super::{Optimizer, State};
use crate::vector::DeviceError;

/// The optimizer of a job, in the same memory as the arena.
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
    pub(crate) fn vectors(&self) -> &'static [&'static str] {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.state().vectors,
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.vectors(),
        }
    }

    /// Returns the indices of the segments held, in order.
    pub(crate) fn kept(&self) -> Vec<u32> {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.state().segments.keys().copied().collect(),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.kept(),
        }
    }

    /// Returns a segment's values in the format of [`State::segments`], or `None` if it is not
    /// held.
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

    /// Returns the state of the segments held, in host memory.
    pub(crate) fn state(&self) -> Result<Cow<'_, State>, DeviceError> {
        match self {
            AnyOptimizer::Host(optimizer) => Ok(Cow::Borrowed(optimizer.state())),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => Ok(Cow::Owned(optimizer.state()?)),
        }
    }

    /// Drops the segments that are not in `kept`.
    pub(crate) fn keep(&mut self, kept: &BTreeSet<u32>) {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.keep(kept),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.keep(kept),
        }
    }

    /// Stores the values of segments, by index. Stores nothing and returns `false` if any has the
    /// wrong length.
    pub(crate) fn take(&mut self, values: Vec<(u32, Vec<f32>)>) -> bool {
        match self {
            AnyOptimizer::Host(optimizer) => optimizer.take_all(values),
            #[cfg(feature = "cube")]
            AnyOptimizer::Device(optimizer) => optimizer.take(values),
        }
    }
}
