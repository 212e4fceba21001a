//! A rank's work on a checkpoint bucket besides uploads: an early access check, and the
//! descriptions and clean-up that follow a commit. A slow store must not delay the directives that
//! recover a job, so both run on threads of their own.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::error_chain;
use muster_proto::v1;
use muster_trainer::checkpoint::{self, CheckpointError, is_bucket};
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::to_rank::Message;

use crate::shared::Shared;
use crate::{committed, failpoints};

/// The time for which a process waits for the access check: at the start of a run, and if it joins
/// later. A refusal takes only one round trip.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6);
const JOIN_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The time after which a directive no longer waits for another attempt to write a description.
/// Schedulers typically kill a stopped run after 30 s.
const HOLD_TIMEOUT: Duration = Duration::from_secs(15);

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Checks that this machine can write to the job's bucket, since one rank that cannot would block
/// every checkpoint. A replacement that a recovery is waiting for skips the check: training without
/// checkpoints is better than not training.
///
/// # Errors
/// Returns the problem if it needs a person. An outage is not an error: training starts anyway.
pub(crate) fn check_access(assignment: &v1::Assignment) -> Result<(), String> {
    let folder = PathBuf::from(&assignment.checkpoint_folder);
    if !is_bucket(&folder) || assignment.recovery.is_some() {
        return Ok(());
    }
    let (sender, result) = channel();
    let check = move || sender.send(checkpoint::check_writable(&folder));
    // Without a thread, the channel closes and the check is skipped.
    let _ = thread::Builder::new()
        .name("bucket".to_owned())
        .spawn(check);
    let is_standby = assignment.generation == 0;
    let timeout = if is_standby {
        JOIN_CHECK_TIMEOUT
    } else {
        CHECK_TIMEOUT
    };
    let error = match result.recv_timeout(timeout) {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error,
        Err(_) => {
            let folder = &assignment.checkpoint_folder;
            tracing::warn!("{folder} has not answered yet; starting without an access check");
            return Ok(());
        }
    };
    if let CheckpointError::Io { source, .. } = &error
        && let ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidInput =
            source.kind()
    {
        return Err(error_chain(&error));
    }
    tracing::warn!("{}", error_chain(&error));
    Ok(())
}

/// The thread that handles commits, if the job's checkpoints are in a bucket.
///
/// The engine learns of a commit only once the checkpoint is described. A job therefore neither
/// ends nor lets its last rank leave before a new cluster could resume from the bucket alone.
#[derive(Debug)]
pub(crate) struct Commits(Option<Sender<Message>>);

impl Commits {
    pub(crate) fn start(shared: &Arc<Shared>, folder: &Path) -> io::Result<Self> {
        if !is_bucket(folder) {
            return Ok(Self(None));
        }
        let (sender, messages) = channel();
        let (shared, folder) = (Arc::clone(shared), folder.to_owned());
        thread::Builder::new()
            .name("commits".to_owned())
            .spawn(move || handle_commits(&shared, &folder, &messages))?;
        Ok(Self(Some(sender)))
    }

    /// Takes a commit, or an order to exit that must not overtake one. Returns any other message.
    pub(crate) fn intercept(&self, message: Message) -> Option<Message> {
        match (&self.0, &message) {
            (
                Some(sender),
                Message::Directive(v1::RankDirective {
                    directive: Some(Directive::Committed(_) | Directive::Exit(_)),
                    ..
                }),
            ) => sender.send(message).err().map(|unsent| unsent.0),
            _ => Some(message),
        }
    }
}

fn handle_commits(shared: &Shared, folder: &Path, messages: &Receiver<Message>) {
    let mut undescribed = Vec::new();
    loop {
        let first = match messages.recv_timeout(RETRY_INTERVAL) {
            Err(RecvTimeoutError::Disconnected) => return,
            first => first.ok(),
        };
        let held: Vec<Message> = first.into_iter().chain(messages.try_iter()).collect();
        let commits = held.iter().filter_map(committed::from_message);
        undescribed.extend(commits.filter(|commit| commit.metadata.is_some()));
        let deadline = Instant::now() + HOLD_TIMEOUT;
        while !describe_and_clean_up(&mut undescribed, folder)
            && !held.is_empty()
            && Instant::now() < deadline
        {
            thread::sleep(RETRY_INTERVAL);
        }
        let is_commit = |message: &Message| committed::from_message(message).is_some();
        if let Some(commit) = undescribed.last().filter(|_| held.iter().any(is_commit)) {
            let report = Report::CheckpointWriteFailed(v1::CheckpointWriteFailed {
                step: commit.step,
                reason: format!(
                    "its files are stored, but its description cannot be written to {}; until it \
                     is, only this cluster can resume from this checkpoint",
                    folder.display()
                ),
                out_of_space: false,
            });
            shared.update(|control| control.report_best_effort(report));
        }
        for message in held {
            let failpoint = failpoints::after_directive(&message);
            shared.update(|control| control.handle_message(message));
            if let Some(failpoint) = failpoint {
                failpoints::hit(shared, failpoint);
            }
        }
    }
}

/// Describes the retained checkpoints among `commits`. Older checkpoints are removed only after
/// that, so the bucket always has a described one. Returns whether all are described.
fn describe_and_clean_up(commits: &mut Vec<v1::CheckpointCommitted>, folder: &Path) -> bool {
    let Some(newest) = commits.last().cloned() else {
        return true;
    };
    commits.retain(|commit| {
        let manifests = commit.metadata.iter().flat_map(|data| &data.manifest);
        let mut files = manifests.flat_map(|manifest| &manifest.files);
        files.all(|file| newest.keep.contains(&file.name))
    });
    let mut newest_first = commits.iter().rev();
    if !newest_first.all(|commit| committed::describe(commit, folder)) {
        return false;
    }
    commits.clear();
    committed::remove_retired(&newest, folder);
    true
}
