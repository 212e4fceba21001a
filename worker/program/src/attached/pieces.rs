//! Moves a large state between a program's device and its rank one piece at a time, so that the
//! ranks of a machine do not each hold a copy in host memory. See ADR 71.

use std::ops::Range;

use muster_training::Error;
use muster_training::resident::ResidentState as _;

use super::commands::Command;
use super::snapshot_plan::SnapshotPlan;
use super::{Position, ProgramTrainer, unavailable};

/// The number of values in a piece. A state that is no larger moves whole.
pub(super) const PIECE_LEN: usize = (32 << 20) / size_of::<f32>();

/// The number of values that are sent to a joining rank at a time. The allocator reuses buffers of
/// this size, but would map new pages for each piece.
pub(super) const CHUNK_LEN: usize = (4 << 20) / size_of::<f32>();

/// The ranges that have been written to the shared memory, and not yet moved to the device.
#[derive(Debug, Default)]
pub(super) struct Upload {
    ranges: Vec<Range<usize>>,
    len: usize,
}

impl Upload {
    fn add(&mut self, range: Range<usize>) {
        self.len += range.len();
        match self.ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.ranges.push(range),
        }
    }
}

impl ProgramTrainer {
    fn moves_in_pieces(&self) -> bool {
        self.resident.as_ref().is_some_and(|it| it.moves_in_pieces)
    }

    /// Whether the program can take a new state in pieces. At any other position it is restarted,
    /// which needs the whole state in the shared memory.
    pub(super) fn accepts_upload(&self) -> bool {
        self.moves_in_pieces() && self.position == Position::BetweenSteps
    }

    /// Whether the state can be read only in pieces, unless it is copied to the host first.
    fn is_only_on_device(&self) -> bool {
        self.moves_in_pieces() && self.resident.as_ref().is_some_and(|it| !it.is_on_host)
    }

    /// Writes the `values` at `offset` of a state that is being loaded, except for segments that
    /// other ranks hold. [`Self::finish_upload`] must follow.
    pub(super) fn upload(
        &mut self,
        upload: &mut Upload,
        offset: usize,
        values: &[f32],
    ) -> Result<(), Error> {
        let range = offset..offset + values.len();
        let held = self.segments().map(|segments| segments.held_within(&range));
        for range in split_into_pieces(&held.unwrap_or_else(|| vec![range])).concat() {
            let values = &values[range.start - offset..range.end - offset];
            self.memory.write(self.state_start() + range.start, values);
            upload.add(range);
            if upload.len >= PIECE_LEN {
                self.finish_upload(std::mem::take(upload))?;
            }
        }
        Ok(())
    }

    /// Has the program take the remaining values, unless it will load them from the shared memory.
    pub(super) fn finish_upload(&mut self, upload: Upload) -> Result<(), Error> {
        if !self.accepts_upload() {
            return Ok(());
        }
        let ranges = upload.ranges;
        self.run_command(&Command::Upload { ranges })?;
        self.resident_mut().is_on_host = false;
        Ok(())
    }

    /// Passes the values of `ranges` to `visit` in order, wherever the state is.
    pub(super) fn read_in_pieces(
        &mut self,
        ranges: &[Range<usize>],
        mut visit: impl FnMut(&[f32]),
    ) -> Result<(), Error> {
        if !self.is_only_on_device() {
            self.copy_to_host()?;
            for range in ranges {
                visit(&self.memory.borrow_range(self.state_range(range.clone())));
            }
            return Ok(());
        }
        for copied in split_into_pieces(ranges) {
            let summed = Vec::new();
            let values = self.copy_from_device(&SnapshotPlan { summed, copied })?;
            visit(&values.ok_or_else(|| unavailable("the program has not copied its state"))?);
        }
        Ok(())
    }

    /// Returns the same hash as [`muster_training::SharedValues::hash`] of the joined ranges.
    pub(super) fn hash_in_pieces(&mut self, ranges: &[Range<usize>]) -> Result<String, Error> {
        let mut hasher = blake3::Hasher::new();
        self.read_in_pieces(ranges, |values| {
            hasher.update(bytemuck::cast_slice(values));
        })?;
        Ok(hasher.finalize().to_string())
    }
}

/// Divides ranges into lists with [`PIECE_LEN`] values each. The last may have fewer.
fn split_into_pieces(ranges: &[Range<usize>]) -> Vec<Vec<Range<usize>>> {
    let mut pieces: Vec<Vec<Range<usize>>> = Vec::new();
    let mut room = 0;
    for mut range in ranges.iter().cloned() {
        while !range.is_empty() {
            if room == 0 {
                pieces.push(Vec::new());
                room = PIECE_LEN;
            }
            let len = range.len().min(room);
            let piece = pieces.last_mut().expect("a piece with room exists");
            piece.push(range.start..range.start + len);
            range.start += len;
            room -= len;
        }
    }
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_full_and_cover_the_ranges_in_order() {
        let len = PIECE_LEN;
        let ranges = [0..5, 9..9, 10..2 * len + 10];
        let expected = [
            vec![0..5, 10..len + 5],
            Vec::from_iter(Some(len + 5..2 * len + 5)),
            Vec::from_iter(Some(2 * len + 5..2 * len + 10)),
        ];
        assert_eq!(split_into_pieces(&ranges), expected);
    }
}
