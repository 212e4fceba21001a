//! The transfer of a whole state: a rank gives the values in parts, from which another rank of the job
//! puts the state together.

use std::ops::Range;

use super::snapshot::slice;
use super::{Error, Head, Trainer};
use crate::vector::DeviceError;

impl Trainer {
    /// The state's step and trace, without its values.
    #[must_use]
    pub fn head(&self) -> Head {
        Head {
            step: self.step,
            trace: self.trace,
            best: self.evaluations.best,
        }
    }

    /// A copy of the elements `range` of the state's values: the arena, followed by the segments of the
    /// optimizer's state that are kept here.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn values(&self, range: Range<usize>) -> Result<Vec<f32>, DeviceError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let (arena, len) = (self.arena.whole()?, self.layout.len());
        let values = arena.part(range.start.min(len)..range.end.min(len))?;
        let mut values = values.into_owned();
        let mut start = len;
        for segment in self.optimizer.kept() {
            let end = start + self.num_segment_values(segment);
            let inside = range.start.clamp(start, end)..range.end.clamp(start, end);
            if !inside.is_empty() {
                let segment = self.segment(segment)?.unwrap_or_default();
                values.extend_from_slice(&segment[inside.start - start..inside.end - start]);
            }
            start = end;
        }
        Ok(values)
    }

    /// Takes over the state of other ranks of the same job. `parts` are [`Self::values`] of those ranks,
    /// which keep the same segments of the optimizer's state as this one; one after the other the parts
    /// cover all values.
    ///
    /// # Errors
    /// [`Error::WrongLength`], where they are not as many as this job has; nothing was changed then.
    pub fn take_over(&mut self, head: Head, parts: &[Vec<f32>]) -> Result<(), Error> {
        let (expected, found) = (self.num_state_values(), parts.iter().map(Vec::len).sum());
        if found != expected {
            return Err(Error::WrongLength {
                step: head.step,
                expected,
                found,
            });
        }
        let parts = || parts.iter().map(|part| &part[..]);
        let mut start = self.layout.len();
        let arena = self.arena.whole_mut()?;
        arena.set(slice(parts(), 0..start));
        let segments = self.optimizer.kept().into_iter().map(|segment| {
            let end = start + self.num_segment_values(segment);
            let values = slice(parts(), start..end);
            start = end;
            self.split_segment(segment, values)
        });
        let segments = segments.collect();
        self.optimizer.take(segments);
        self.go_to(head);
        Ok(())
    }
}
