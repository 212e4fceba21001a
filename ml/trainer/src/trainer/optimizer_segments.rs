//! Access to individual segments of sharded optimizer state and their parameters, for transfer
//! between ranks.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::parameters::Storage;
use super::{Error, Progress, Trainer};
use crate::optimizer::digest;
use crate::vector::DeviceError;

impl Trainer {
    /// Returns the indices of the optimizer state segments that this rank holds, in order.
    #[must_use]
    pub fn held_segments(&self) -> Vec<u32> {
        self.optimizer.segment_indices()
    }

    /// Returns a segment's optimizer state, followed by its best parameters if the job keeps them.
    /// Returns `None` if this rank does not hold the segment.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn segment(&self, segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError> {
        let mut values = self.optimizer.segment(segment)?;
        if let Some(values) = values.as_mut().filter(|_| self.tracks_best()) {
            values.to_mut().extend(
                self.evaluations
                    .parameters
                    .get(&segment)
                    .into_iter()
                    .flatten(),
            );
            values
                .to_mut()
                .resize(self.num_segment_values(segment), 0.0);
        }
        Ok(values)
    }

    /// Returns a segment's [`State::digest`](crate::optimizer::State::digest), or `None` if this
    /// rank does not hold the segment.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn segment_digest(&self, segment: u32) -> Result<Option<[u8; 32]>, DeviceError> {
        let values = self.optimizer.segment(segment)?;
        Ok(values.map(|values| digest(self.optimizer.vector_names(), &values)))
    }

    /// Drops the segments that are not in `retained`.
    pub fn retain_segments(&mut self, retained: &BTreeSet<u32>) {
        self.optimizer.retain_segments(retained);
        self.evaluations
            .parameters
            .retain(|segment, _| retained.contains(segment));
        if let Storage::Partitioned(segments) = &mut self.flat_params {
            segments.retain(|segment, _| retained.contains(segment));
        }
    }

    /// The number of values in one segment of the optimizer state.
    #[must_use]
    pub fn num_segment_values(&self, segment: u32) -> usize {
        self.num_optimizer_vectors() * self.segment_layout.range(segment).len()
    }

    /// Stores an optimizer state segment received from another rank of the same job at the same
    /// step.
    ///
    /// # Errors
    /// Returns [`Error::WrongLength`] if the segment has the wrong length. The state is then
    /// unchanged.
    pub fn insert_segment(&mut self, segment: u32, values: Vec<f32>) -> Result<(), Error> {
        let expected = self.num_segment_values(segment);
        let found = values.len();
        if found == expected {
            let state = self.split_segment(segment, values);
            if self.optimizer.insert_segments(vec![state]) {
                return Ok(());
            }
        }
        Err(Error::WrongLength {
            step: self.step,
            expected,
            found,
        })
    }

    /// The number of parameters in a segment.
    #[must_use]
    pub fn num_parameters(&self, segment: u32) -> usize {
        self.segment_layout.range(segment).len()
    }

    /// Returns the parameters of a segment.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read or this rank does not hold the parameters.
    pub fn parameters(&self, segment: u32) -> Result<Cow<'_, [f32]>, DeviceError> {
        match &self.flat_params {
            Storage::Full(flat_params) => flat_params.part(self.segment_layout.range(segment)),
            Storage::Partitioned(segments) => match segments.get(&segment) {
                Some(parameters) => Ok(Cow::Borrowed(parameters)),
                None => Err(DeviceError(format!(
                    "this rank does not hold segment {segment}"
                ))),
            },
        }
    }

    /// Stores the parameters of a segment that another rank has updated.
    ///
    /// # Panics
    /// Panics if the length of `values` differs from the segment's.
    pub fn set_parameters(&mut self, segment: u32, values: &[f32]) {
        let range = self.segment_layout.range(segment);
        assert_eq!(
            values.len(),
            range.len(),
            "the values must have the segment's length"
        );
        match &mut self.flat_params {
            Storage::Full(flat_params) => flat_params.set_part(range.start, values),
            Storage::Partitioned(segments) => {
                segments.insert(segment, values.to_vec());
            }
        }
    }

    /// Sets the progress (step and hash of the samples read) to that of another rank of the same
    /// job. The caller must then also copy that rank's parameters and segments.
    pub fn set_progress(&mut self, progress: Progress) {
        self.step = progress.step;
        self.trace = progress.trace;
        self.skips = progress.skips.unwrap_or_default();
        self.evaluations.best = progress.best.filter(|_| self.tracks_best());
        self.evaluations.current = None;
    }
}
