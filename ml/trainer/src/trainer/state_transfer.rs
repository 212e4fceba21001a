//! Peer-to-peer transfer of the full training state. Ranks send ranges of its values, and the
//! receiving rank reassembles them.
//!
//! A segment is a fixed, contiguous slice of the flat parameter buffer.

use std::ops::Range;

use super::{Error, Progress, Trainer};
use crate::shared_values::SharedValues;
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

    /// Returns the elements in `range` of the state as consecutive slices, which later steps leave
    /// unchanged. The state is viewed as the parameter buffer followed by the segments that this
    /// rank holds, each as in [`Self::segment`]. Optimizer state on the host is not copied.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn values(&self, range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError> {
        let (mut slices, mut start) = (Vec::new(), 0);
        // Returns the requested elements of the state's next vector, if there are any.
        let mut next_overlap = |len: usize| {
            let local = |index: usize| index.saturating_sub(start).min(len);
            let overlap = local(range.start)..local(range.end);
            start += len;
            (!overlap.is_empty()).then_some(overlap)
        };
        if let Some(overlap) = next_overlap(self.layout.len()) {
            let values = self.flat_params.full()?.part(overlap)?;
            slices.push(SharedValues::new(values.into_owned()));
        }
        for segment in self.optimizer.segment_indices() {
            let len = self.num_parameters(segment);
            if let Some(overlap) = next_overlap(len * self.optimizer.vector_names().len()) {
                let values = self.optimizer.shared_segment(segment)?.unwrap_or_default();
                slices.push(SharedValues::slice(values, overlap));
            }
            if let Some(overlap) = next_overlap(len * usize::from(self.tracks_best())) {
                slices.push(SharedValues::new(
                    match self.evaluations.parameters.get(&segment) {
                        Some(best) => best[overlap].to_vec(),
                        None => vec![0.0; overlap.len()],
                    },
                ));
            }
        }
        Ok(slices)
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

/// Returns the elements in `range` of the concatenation of `parts`.
fn slice_concatenated<'a>(parts: impl Iterator<Item = &'a [f32]>, range: Range<usize>) -> Vec<f32> {
    let mut values = Vec::with_capacity(range.len());
    let mut start = 0;
    for part in parts {
        let end = start + part.len();
        let (from, to) = (range.start.clamp(start, end), range.end.clamp(start, end));
        values.extend_from_slice(&part[from - start..to - start]);
        start = end;
    }
    values
}
