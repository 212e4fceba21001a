//! Chooses and writes the files with which a rank takes part in a [rescue](crate::control::Rescue).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_trainer::checkpoint::FileKind;
use muster_trainer::{Program, Snapshot, log_warning};

use crate::control::Control;
use crate::error::{RankError, fatal, not_partitionable, rank_error};
use crate::process::task::{CheckpointWrite, Contents, Purpose, SnapshotFiles};
use crate::process::{Process, Task};
use crate::training_loop::TrainingLoop;

/// Starts writing `contents`, or releases the write lock. An error does not end the rank, because
/// the coordinator may return and need its state.
pub(crate) fn start_write<P: Process>(process: &P, contents: Result<Option<Contents>, RankError>) {
    let start = |contents| {
        let purpose = Purpose::Rescue;
        process.start(Task::Write(CheckpointWrite { contents, purpose }))
    };
    match contents.transpose().map(|it| it.and_then(start)) {
        Some(Ok(())) => return,
        Some(Err(error)) => log_warning!(Service, ?error, "cannot save this rank's state"),
        None => {}
    }
    process.update(Control::finish_writing);
}

impl<P: Process> TrainingLoop<P> {
    /// Returns the files that this rank can write alone, and has not written yet.
    pub(crate) fn contents_to_rescue(&mut self) -> Result<Option<Contents>, RankError> {
        let program = self.trainer.as_program_mut().and_then(Program::resident);
        if program.is_some_and(|program| program.pause().is_some()) {
            // Half of an update is not the state of any step.
            return Ok(None);
        }
        let sharded = self.trainer.as_sharded();
        let sharded = sharded.filter(|_| self.settings.is_optimizer_sharded);
        let segments = sharded.map(muster_trainer::ShardedState::held_segments);
        let mut files = match segments {
            Some(_) => FileKind::all_partitioned(),
            None => FileKind::all(false),
        };
        let num_files = files.len() as u32;
        let step = self.trainer.step().0;
        files.retain(|kind| match (kind, &segments) {
            (FileKind::Partitioned(segment), Some(held)) if !held.contains(segment) => false,
            _ => !(self.process).update(|control| control.has_written(step, num_files, *kind)),
        });
        if files.is_empty() {
            return Ok(None);
        }
        self.copy_state_to_host()?;
        let snapshot = match segments {
            Some(segments) => self.snapshot_of_segments(&segments)?,
            None => self.trainer.snapshot().map_err(|error| fatal(&error))?,
        };
        Ok(Some(Contents::Snapshot(SnapshotFiles {
            snapshot,
            files,
            destination: Arc::clone(&self.checkpoints),
        })))
    }

    /// Copies segments with their parameters. The rank may not have gathered the other parameters.
    fn snapshot_of_segments(&mut self, segments: &[u32]) -> Result<Snapshot, RankError> {
        if let Some(program) = self.trainer.as_program_mut() {
            let snapshot = program.sliced_snapshot(segments);
            return snapshot.map_err(|error| rank_error(&error));
        }
        let model = self.trainer.as_partitionable();
        let model = model.ok_or_else(not_partitionable)?;
        let snapshot = model.partial_snapshot(false, &BTreeSet::from_iter(segments.to_vec()));
        let snapshot = snapshot.map_err(|error| fatal(&error))?;
        if self.settings.is_partitioned {
            return Ok(snapshot);
        }
        let mut parameters = BTreeMap::new();
        for &segment in segments {
            let values = model.parameters(segment).map_err(|error| fatal(&error))?;
            parameters.insert(segment, values.into_owned());
        }
        Ok(snapshot.with_segment_parameters(parameters))
    }
}
