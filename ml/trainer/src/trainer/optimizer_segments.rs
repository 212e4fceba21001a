//! The segments of the optimizer's state that a trainer keeps, where it does not keep all of them: what
//! it gives to other ranks of the job, and takes over from them.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::parameters::Kept;
use super::{Error, Head, Trainer};
use crate::optimizer::digest;
use crate::vector::DeviceError;

impl Trainer {
    /// The segments of the optimizer's state that are kept here, in order.
    #[must_use]
    pub fn kept(&self) -> Vec<u32> {
        self.optimizer.kept()
    }

    /// The values of a segment of the optimizer's state, and behind them its best parameters where the job keeps those;
    /// `None` where it is not kept here.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn segment(&self, segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError> {
        let mut values = self.optimizer.segment(segment)?;
        if let Some(values) = values.as_mut().filter(|_| self.keeps_evaluations()) {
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

    /// BLAKE3 of a segment, as [`State::digest`](crate::optimizer::State::digest) has it; `None` where
    /// it is not kept here.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn segment_digest(&self, segment: u32) -> Result<Option<[u8; 32]>, DeviceError> {
        let values = self.optimizer.segment(segment)?;
        Ok(values.map(|values| digest(self.optimizer.vectors(), &values)))
    }

    /// Gives up the segments of the optimizer's state that are not `kept`.
    pub fn keep(&mut self, kept: &BTreeSet<u32>) {
        self.optimizer.keep(kept);
        self.evaluations
            .parameters
            .retain(|segment, _| kept.contains(segment));
        if let Kept::Divided(segments) = &mut self.arena {
            segments.retain(|segment, _| kept.contains(segment));
        }
    }

    /// The number of values that a segment of the optimizer's state has.
    #[must_use]
    pub fn num_segment_values(&self, segment: u32) -> usize {
        self.num_vectors() * self.cut.range(segment).len()
    }

    /// Takes a segment of the optimizer's state over from another rank of the same job, which is at
    /// the same step.
    ///
    /// # Errors
    /// [`Error::WrongLength`], where it is not as long as it has to be; nothing was changed then.
    pub fn take_segment(&mut self, segment: u32, values: Vec<f32>) -> Result<(), Error> {
        let (expected, found) = (self.num_segment_values(segment), values.len());
        if found == expected {
            let state = self.split_segment(segment, values);
            if self.optimizer.take(vec![state]) {
                return Ok(());
            }
        }
        Err(Error::WrongLength {
            step: self.step,
            expected,
            found,
        })
    }

    /// The number of parameters that a segment has.
    #[must_use]
    pub fn num_parameters(&self, segment: u32) -> usize {
        self.cut.range(segment).len()
    }

    /// The parameters of a segment.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn parameters(&self, segment: u32) -> Result<Cow<'_, [f32]>, DeviceError> {
        match &self.arena {
            Kept::Whole(arena) => arena.part(self.cut.range(segment)),
            Kept::Divided(segments) => match segments.get(&segment) {
                Some(parameters) => Ok(Cow::Borrowed(parameters)),
                None => Err(DeviceError(format!("segment {segment} is not here"))),
            },
        }
    }

    /// Takes over the parameters of a segment that another rank has updated.
    ///
    /// # Panics
    /// When they are not as many as the segment has.
    pub fn set_parameters(&mut self, segment: u32, values: &[f32]) {
        let range = self.cut.range(segment);
        assert_eq!(values.len(), range.len(), "the parameters of a segment");
        match &mut self.arena {
            Kept::Whole(arena) => arena.set_part(range.start, values),
            Kept::Divided(segments) => {
                segments.insert(segment, values.to_vec());
            }
        }
    }

    /// Takes over the step and the trace of another rank of the same job. The caller must then take over
    /// that rank's parameters and segments, too.
    pub fn go_to(&mut self, head: Head) {
        self.step = head.step;
        self.trace = head.trace;
        self.evaluations.best = head.best.filter(|_| self.keeps_evaluations());
        self.evaluations.present = None;
    }
}
