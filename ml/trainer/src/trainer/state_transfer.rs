//! Peer-to-peer transfer of the full training state. Ranks send ranges of its values, and the
//! receiving rank reassembles them.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Error, Progress, Trainer};
use crate::SharedValues;
use crate::vector::DeviceError;

impl Trainer {
    /// Returns the progress: the step and the running hash of the samples read.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress {
            step: self.step,
            trace: self.trace,
            best: self.evaluations.best,
            skips: self.saved_skips(),
        }
    }

    /// Returns the elements in `range` of the state as consecutive slices. Later steps do not
    /// modify them. The state is viewed as the parameter buffer followed by the segments that this
    /// rank holds, each as in [`Self::segment`]. Optimizer state on the host is not copied.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn values(&self, range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError> {
        let mut slices = Vec::new();
        let mut start = 0;
        // Advances to the state's next vector, and returns its overlap with `range`, if any.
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

    /// Replaces this rank's state with state received from other ranks of the same job. Those ranks
    /// must hold the same segments. `parts` must cover all values in order. A part that is exactly
    /// the parameter buffer or one segment's optimizer state is moved instead of copied.
    ///
    /// # Errors
    /// Returns [`Error::WrongLength`] if the total length is wrong. The state is then unchanged.
    pub fn load_state(&mut self, progress: Progress, parts: Vec<Vec<f32>>) -> Result<(), Error> {
        let expected = self.num_state_values();
        let found = parts.iter().map(Vec::len).sum();
        if found != expected {
            return Err(Error::WrongLength {
                step: progress.step,
                expected,
                found,
            });
        }
        let mut parts = Parts {
            remaining: parts.into(),
            offset: 0,
        };
        let flat_params = self.flat_params.full_mut()?;
        flat_params.set(parts.take(self.layout.len()));
        let mut segments = Vec::new();
        for segment in self.optimizer.segment_indices() {
            let len = self.num_parameters(segment);
            let state = parts.take(len * self.optimizer.vector_names().len());
            segments.push((segment, state));
            if self.tracks_best() {
                self.evaluations.parameters.insert(segment, parts.take(len));
            }
        }
        // Insert all segments at once: a device optimizer rebuilds its whole state per call.
        self.optimizer.insert_segments(segments);
        self.set_progress(progress);
        Ok(())
    }
}

/// Consecutive parts of a state, which are freed as they are consumed.
struct Parts {
    remaining: VecDeque<Vec<f32>>,
    /// The number of values consumed from the first part.
    offset: usize,
}

impl Parts {
    /// Takes the next `len` values, without a copy if they are exactly the next part.
    fn take(&mut self, len: usize) -> Vec<f32> {
        let is_next_part = self.offset == 0 && self.remaining.front().map(Vec::len) == Some(len);
        if is_next_part {
            return self.remaining.pop_front().unwrap_or_default();
        }
        let mut values = Vec::with_capacity(len);
        while values.len() < len {
            let part = self
                .remaining
                .front()
                .expect("the total length was checked");
            let end = part.len().min(self.offset + len - values.len());
            values.extend_from_slice(&part[self.offset..end]);
            self.offset = end;
            if end == part.len() {
                self.remaining.pop_front();
                self.offset = 0;
            }
        }
        values
    }
}
