//! Checkpoints in a bucket. Unlike a folder, it may be slow, or unavailable for a while.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use muster_cluster::error_chain;
use muster_cluster::ids::Step;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_trainer::checkpoint::{
    self, Bytes, CheckpointError, File, FileKind, FileRef, StreamedFile,
};
use muster_trainer::log_warning;

use super::CheckpointStore;
use super::folder::{Folder, read_error};
use crate::outage::{is_outage, wait_out};
use crate::shared::Shared;

/// The time for which a process waits for a check that training does not depend on: at the start of
/// a run, and if it joins later. A refusal takes only one round trip.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6);
const JOIN_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Bucket {
    folder: Folder,
    shared: Arc<Shared>,
}

impl Bucket {
    pub(super) fn new(folder: Folder, shared: &Arc<Shared>) -> Self {
        let shared = Arc::clone(shared);
        Self { folder, shared }
    }

    /// Runs a check on a thread of its own, and gives up on it after `timeout`.
    fn check<T: Send + 'static>(
        &self,
        timeout: Duration,
        check: impl FnOnce(Folder) -> Result<T, CheckpointError> + Send + 'static,
    ) -> Result<T, CheckpointError> {
        let (sender, result) = channel();
        let folder = self.folder.clone();
        // Without a thread, the channel closes and the check is skipped.
        let _ = thread::Builder::new()
            .name("bucket".to_owned())
            .spawn(move || drop(sender.send(check(folder))));
        result.recv_timeout(timeout).unwrap_or_else(|_| {
            Err(CheckpointError::Io {
                action: "check",
                path: self.folder.path.clone(),
                source: io::Error::new(ErrorKind::TimedOut, "the store has not answered yet"),
            })
        })
    }
}

/// Returns the cause of an error that may go away by itself.
fn outage(error: &CheckpointError) -> Option<String> {
    let is_temporary =
        matches!(error, CheckpointError::Io { source, .. } if is_outage(source.kind()));
    is_temporary.then(|| error_chain(error))
}

impl CheckpointStore for Bucket {
    /// Checks that this machine can write to the bucket, since one rank that cannot would block
    /// every checkpoint. Training starts despite an outage. A replacement that a recovery is waiting
    /// for skips the check: training without checkpoints is better than not training.
    fn prepare(&self, assignment: &v1::Assignment) -> Result<(), String> {
        let timeout = match assignment.generation {
            _ if assignment.recovery.is_some() => return Ok(()),
            0 => JOIN_CHECK_TIMEOUT,
            _ => CHECK_TIMEOUT,
        };
        let Err(error) = self.check(timeout, |it| checkpoint::check_writable(&it.path)) else {
            return Ok(());
        };
        if let CheckpointError::Io { source, .. } = &error
            && let ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidInput =
                source.kind()
        {
            return Err(error_chain(&error));
        }
        log_warning!(Service, "{}", error_chain(&error));
        Ok(())
    }

    fn is_slow(&self) -> bool {
        true
    }

    fn publish(
        &self,
        step: Step,
        kind: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        self.folder.publish(step, kind, file)
    }

    fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        let read = wait_out(
            &self.shared,
            source.step,
            || self.folder.map(source, file),
            outage,
        );
        read.map_err(|error| read_error(source, &error, ""))
    }

    fn stream(&self, file: &FileRef) -> Option<StreamedFile> {
        StreamedFile::open(&self.folder.path, file)
    }

    fn describe(&self, metadata: &v1::CheckpointMetadata) -> Result<(), CheckpointError> {
        self.folder.describe(metadata)
    }

    fn remove_retired(
        &self,
        commit: &v1::CheckpointCommitted,
        previous_step: Step,
    ) -> Result<Vec<String>, CheckpointError> {
        self.folder.remove_retired(commit, previous_step)
    }

    /// Waits out an outage only if the job resumes, and so needs the bucket anyway.
    fn newer_than(
        &self,
        assignment: &v1::Assignment,
    ) -> Result<Option<v1::Found>, CheckpointError> {
        let step = Step(assignment.first_step);
        match assignment.source {
            Some(_) => wait_out(
                &self.shared,
                step.0,
                || self.folder.newer_than_step(step),
                outage,
            ),
            None => self.check(CHECK_TIMEOUT, move |folder| folder.newer_than_step(step)),
        }
    }
}
