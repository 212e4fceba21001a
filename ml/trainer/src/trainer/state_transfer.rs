//! Peer-to-peer transfer of the full training state. Ranks send ranges of its values, and the
//! receiving rank reassembles them.
//!
//! A segment is a fixed, contiguous slice of the flat parameter buffer.

use std::ops::Range;

use super::snapshot::slice_concatenated;
use super::{Error, Progress, Trainer};
use crate::vector::DeviceError;

impl Trainer {
    /// Returns the progress: the step and the running hash of the samples read.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress {
            step: self.step,
            trace: self.trace,
            best: self.evaluations.best,
        }
    }

    /// Copies the elements in `range` of the state, viewed as the parameter buffer followed by the
    /// optimizer state segments that this rank holds.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn values(&self, range: Range<usize>) -> Result<Vec<f32>, DeviceError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let (flat_params, len) = (self.flat_params.full()?, self.layout.len());
        let values = flat_params.part(range.start.min(len)..range.end.min(len))?;
        let mut values = values.into_owned();
        let mut start = len;
        for segment in self.optimizer.segment_indices() {
            let end = start + self.num_segment_values(segment);
            let overlap = range.start.clamp(start, end)..range.end.clamp(start, end);
            if !overlap.is_empty() {
                let segment = self.segment(segment)?.unwrap_or_default();
                values.extend_from_slice(&segment[overlap.start - start..overlap.end - start]);
            }
            start = end;
        }
        Ok(values)
    }

    /// Replaces this rank's state with one received from other ranks of the same job. `parts` are
    /// results of [`Self::values`], and together must cover all values in order. The senders must
    /// hold the same optimizer state segments as this rank.
    ///
    /// # Errors
    /// Returns [`Error::WrongLength`] if the total length is wrong. The state is then unchanged.
    pub fn load_state(&mut self, progress: Progress, parts: &[Vec<f32>]) -> Result<(), Error> {
        let (expected, found) = (self.num_state_values(), parts.iter().map(Vec::len).sum());
        if found != expected {
            return Err(Error::WrongLength {
                step: progress.step,
                expected,
                found,
            });
        }
        let parts = || parts.iter().map(|part| &part[..]);
        let mut start = self.layout.len();
        let flat_params = self.flat_params.full_mut()?;
        flat_params.set(slice_concatenated(parts(), 0..start));
        let segments = self.optimizer.segment_indices().into_iter().map(|segment| {
            let end = start + self.num_segment_values(segment);
            let values = slice_concatenated(parts(), start..end);
            start = end;
            self.split_segment(segment, values)
        });
        let segments = segments.collect();
        self.optimizer.insert_segments(segments);
        self.set_progress(progress);
        Ok(())
    }
}
