//! Reads, replaces and restores the state of an attached program in its shared memory.

use std::io;
use std::ops::Range;

use muster_training::checkpoint::{
    self, CheckpointError, FileKind, Files, restore_flat_params_in_parts,
};
use muster_training::{EarlyEnd, Error, HashScope, Progress};

use super::errors::load_error;
use super::pieces::Upload;
use super::wire::{Reply, Rows};
use super::{CallError, ProgramTrainer, extra, unavailable};

impl ProgramTrainer {
    /// Returns the ranges of a segment, or with `None`, those that all ranks hold.
    pub(super) fn part_ranges(&self, segment: Option<u32>) -> Vec<Range<usize>> {
        match self.segments() {
            Some(segments) => segments.ranges_of(segment),
            None => Vec::from_iter(segment.is_none().then_some(0..self.layout.len())),
        }
    }

    pub(super) fn part_len(&self, segment: Option<u32>) -> usize {
        self.part_ranges(segment).iter().map(Range::len).sum()
    }

    pub(super) fn read_part(&self, segment: Option<u32>) -> Vec<f32> {
        let mut values = Vec::with_capacity(self.part_len(segment));
        for range in self.part_ranges(segment) {
            values.extend_from_slice(&self.memory.borrow_range(self.state_range(range)));
        }
        values
    }

    /// Writes the concatenation of `vectors` to the ranges of a segment.
    pub(super) fn write_part(
        &mut self,
        segment: Option<u32>,
        vectors: Vec<Vec<f32>>,
    ) -> Result<(), Error> {
        let expected = self.part_len(segment);
        let found = vectors.iter().map(Vec::len).sum();
        if found != expected {
            return Err(Error::WrongLength {
                step: self.progress.step,
                expected,
                found,
            });
        }
        let mut vectors = vectors.into_iter();
        let mut vector = Vec::new();
        let mut offset = 0;
        for mut range in self.part_ranges(segment) {
            while !range.is_empty() {
                if offset == vector.len() {
                    vector = vectors.next().expect("the lengths match");
                    offset = 0;
                }
                let len = range.len().min(vector.len() - offset);
                let start = self.state_start() + range.start;
                self.memory.write(start, &vector[offset..offset + len]);
                range.start += len;
                offset += len;
            }
        }
        Ok(())
    }

    /// Returns the values that must be equal on all ranks, in the part of the state from `start`.
    /// That part must include the last tensor.
    pub(super) fn hash_scope(&self, start: usize) -> HashScope {
        let len = self.layout.len();
        let Some(extra) = self.layout.entries().last() else {
            return HashScope {
                len: len - start,
                blank: 0..0,
            };
        };
        let value = |index: usize| {
            let position = Some(extra.offset + index).filter(|position| *position < len)?;
            let range = self.state_range(position..position + 1);
            self.memory.read_range(range).first().copied()
        };
        extra::hash_scope(len - extra.offset, value).after(extra.offset - start)
    }

    /// Returns the hash of a range of the state.
    pub(super) fn hash(&self, range: Range<usize>) -> String {
        self.memory.borrow_range(self.state_range(range)).hash()
    }

    /// Reads a checkpoint into shared memory. The checkpoint may reserve a different amount of
    /// space for Python objects than the program does.
    pub(super) fn read_checkpoint(
        &mut self,
        files: &Files,
        identity: &str,
    ) -> Result<Progress, CheckpointError> {
        let head = Some(FileKind::Head.to_string()).filter(|head| files.contains_key(head));
        let file = head.unwrap_or_else(|| FileKind::Params.to_string());
        let stored_len = checkpoint::tensor_len(files, extra::NAME)?;
        let mut stored = self.hello.clone();
        if let Some((_, shape)) = stored.tensors.last_mut() {
            *shape = vec![stored_len];
        }
        let stored = stored.layout();
        let start = self.state_start();
        let objects_start = stored.len().saturating_sub(stored_len);
        let mut objects = vec![0.0; stored.len() - objects_start];
        let mut upload = Upload::default();
        let mut uploaded = Ok(());
        self.begin_load();
        let progress = restore_flat_params_in_parts(files, &stored, identity, |offset, values| {
            let num_before = objects_start.saturating_sub(offset).min(values.len());
            let (tensors, rest) = values.split_at(num_before);
            if uploaded.is_ok() {
                uploaded = self.upload(&mut upload, offset.min(objects_start), tensors);
            }
            objects[offset.saturating_sub(objects_start)..][..rest.len()].copy_from_slice(rest);
        })?;
        let uploaded = uploaded.and_then(|()| self.finish_upload(upload));
        uploaded.map_err(|error| load_error(&error))?;
        let len = self.layout.len().saturating_sub(objects_start);
        if len != stored_len {
            objects = extra::resize(objects, len).ok_or_else(|| CheckpointError::Malformed {
                file,
                reason: "its run.state and scheduler state do not fit in the space that this \
                         program reserves; initialize them as before, or start over with --fresh"
                    .to_owned(),
            })?;
        }
        self.memory.write(start + objects_start, &objects);
        Ok(progress)
    }

    /// Writes a state that other ranks have sent, as the concatenation of `vectors`.
    pub(super) fn write_state(&mut self, vectors: Vec<Vec<f32>>) -> Result<(), Error> {
        self.begin_load();
        let len: usize = vectors.iter().map(Vec::len).sum();
        if !self.accepts_upload() || self.segments().is_some() || len != self.layout.len() {
            return self.write_part(None, vectors);
        }
        let mut upload = Upload::default();
        let mut offset = 0;
        for vector in vectors {
            self.upload(&mut upload, offset, &vector)?;
            offset += vector.len();
        }
        self.finish_upload(upload)
    }

    /// Records that the shared memory is about to get a whole state, unless that is uploaded.
    pub(super) fn begin_load(&mut self) {
        if let Some(resident) = &mut self.resident {
            resident.is_on_host = true;
        }
    }

    /// Asks the program to load the new state that has been written to shared memory.
    pub(super) fn adopt_state(&mut self, progress: Progress) -> Result<(), Error> {
        self.progress = progress;
        self.undo.clear();
        self.is_undo_current = false;
        self.is_interrupted = false;
        self.revertible = None;
        self.requested_end = None;
        self.has_requested_stop = false;
        self.vote = None;
        match self.exchange(Reply::LoadState(progress.step.0)) {
            Ok(_) => {}
            Err(CallError::Killed | CallError::Left(_)) => self.restart()?,
            Err(CallError::Other(error)) => return Err(error),
        }
        let start = self.end_record_start();
        let record = self.memory.read_range(start..start + extra::END_LEN);
        let recorded = extra::recorded_end(&record, progress.step.0, self.hello.total_steps);
        let left = self.has_left_loop.then_some(EarlyEnd::LoopExited);
        self.requested_end = self.requested_end.max(recorded.or(left));
        Ok(())
    }

    /// Copies the current state, in case the program exits while changing it.
    pub(super) fn save_undo_state(&mut self) {
        self.revertible = None;
        let keeps_undo = (self.copy_policy).keeps_undo(self.world_size, self.is_rank_zero);
        if !keeps_undo || self.resident.is_some() {
            self.undo.clear();
            self.is_undo_current = false;
        } else if !std::mem::replace(&mut self.is_undo_current, true) {
            let state = self.state_range(0..self.layout.len());
            self.undo.save(&self.memory.borrow_range(state));
        }
    }

    /// Adds the rows that the program is about to write to that copy.
    pub(super) fn save_rows(&mut self, tables: Vec<Rows>) -> io::Result<()> {
        if !self.is_undo_current {
            return Ok(());
        }
        let state = self.state_range(0..self.layout.len());
        let state = self.memory.borrow_range(state);
        let mut tables = tables.into_iter();
        tables.try_for_each(|rows| self.undo.save_rows(&state, rows))
    }

    /// Restores the copy of the state. Returns `false` if there is none.
    pub(super) fn restore_undo_state(&mut self) -> bool {
        self.is_undo_current && self.write_undo_copy()
    }

    /// Returns `false` if the copy does not cover all changes since it was made.
    pub(super) fn write_undo_copy(&mut self) -> bool {
        let state = self.memory.range_mut(self.state_start(), self.layout.len());
        self.undo.restore(state)
    }

    /// Restores the state after the program was killed during an update. If other ranks have the
    /// state, returns an error instead, so that they continue without waiting for a restart. After
    /// a crash, the state is restored anyway, because the other ranks may have crashed too.
    pub(super) fn undo_update(&mut self) -> Result<(), Error> {
        if (self.world_size <= 1 || self.process.has_crashed()) && self.restore_undo_state() {
            Ok(())
        } else if self.world_size == 1 && self.is_undo_current {
            Err(unavailable(
                "the program was killed during an update that wrote rows of a table without a gradient",
            ))
        } else if self.world_size == 1 {
            Err(unavailable(
                "the program was killed during an update, and program.copy_state is \"never\"",
            ))
        } else {
            Err(unavailable(
                "the program was killed during an update; other ranks have the state",
            ))
        }
    }
}
