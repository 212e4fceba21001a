//! A rank's work after a commit: describing the checkpoint beside its files, and removing the files
//! that it retires. Only the rank that receives the checkpoint's metadata does either.
//!
//! The engine learns of a commit only after both. A job therefore neither ends nor lets its last rank
//! leave before a new cluster could resume from the store alone, or while retired files remain.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::error_chain;
use muster_cluster::ids::Step;
use muster_program::snapshot::name_some;
use muster_proto::v1;
use muster_trainer::log_warning;
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::to_rank::Message;

use super::CheckpointStore;
use crate::failpoints;
use crate::shared::Shared;

/// The time after which a directive no longer waits for another attempt to write a description.
/// Schedulers typically kill a stopped run after 30 s.
const HOLD_TIMEOUT: Duration = Duration::from_secs(15);

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Passes the worker's messages to the engine, and handles the commits among them.
#[derive(Debug)]
pub(crate) enum Commits {
    /// Commits are handled by the thread that reads the messages.
    Inline(Cleaner),
    /// Commits have a thread of their own, because a slow store must not delay the directives that
    /// recover a job.
    Background(Arc<Shared>, Sender<Message>),
}

/// The state that one commit leaves to the next.
#[derive(Debug)]
pub(crate) struct Cleaner {
    shared: Arc<Shared>,
    store: Arc<dyn CheckpointStore>,
    /// The step of the last commit whose clean-up is done, or is another rank's.
    previous_step: Step,
    /// The unknown files that the log already names.
    reported: Vec<String>,
}

impl Commits {
    pub(crate) fn start(
        shared: &Arc<Shared>,
        store: &Arc<dyn CheckpointStore>,
        assignment: &v1::Assignment,
    ) -> io::Result<Self> {
        let cleaner = Cleaner {
            shared: Arc::clone(shared),
            store: Arc::clone(store),
            previous_step: Step(assignment.committed_step),
            reported: Vec::new(),
        };
        if !store.is_slow() {
            return Ok(Self::Inline(cleaner));
        }
        let (sender, messages) = channel();
        thread::Builder::new()
            .name("commits".to_owned())
            .spawn(move || cleaner.run(&messages))?;
        Ok(Self::Background(Arc::clone(shared), sender))
    }

    pub(crate) fn handle(&mut self, message: Message) {
        match self {
            Self::Inline(cleaner) => {
                if let Some(commit) = commit_in(&message) {
                    // A failure is only logged, because the replicated log has the same information.
                    let _ = cleaner.describe(commit);
                    cleaner.clean_up(commit);
                }
                deliver(&cleaner.shared, message);
            }
            // An order to exit must not overtake a commit.
            Self::Background(shared, sender) => match directive_in(&message) {
                Some(Directive::Committed(_) | Directive::Exit(_)) => {
                    if let Err(unsent) = sender.send(message) {
                        deliver(shared, unsent.0);
                    }
                }
                _ => deliver(shared, message),
            },
        }
    }
}

impl Cleaner {
    fn describe(&self, commit: &v1::CheckpointCommitted) -> Result<(), String> {
        let described = commit.metadata.as_ref().map(|it| self.store.describe(it));
        described.unwrap_or(Ok(())).map_err(|error| {
            let error = error_chain(&error);
            log_warning!(
                Service,
                step = commit.step,
                error,
                "cannot write the description of a committed checkpoint next to its files"
            );
            error
        })
    }

    fn clean_up(&mut self, commit: &v1::CheckpointCommitted) {
        if commit.metadata.is_some() {
            match self.store.remove_retired(commit, self.previous_step) {
                Ok(unknown) => self.report_unknown(unknown),
                Err(error) => {
                    let error = error_chain(&error);
                    return log_warning!(
                        Service,
                        error,
                        "old checkpoint files could not be removed"
                    );
                }
            }
        }
        self.previous_step = Step(commit.step);
    }

    fn report_unknown(&mut self, unknown: Vec<String>) {
        if unknown.iter().any(|name| !self.reported.contains(name)) {
            log_warning!(
                Service,
                "keeping files in the checkpoint folder that no commit has retired: {}",
                name_some(&unknown).escape_debug()
            );
        }
        self.reported = unknown;
    }

    /// Handles the commits of a slow store, and retries their descriptions.
    fn run(mut self, messages: &Receiver<Message>) {
        let mut undescribed = Vec::new();
        loop {
            let first = match messages.recv_timeout(RETRY_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                first => first.ok(),
            };
            let held: Vec<Message> = first.into_iter().chain(messages.try_iter()).collect();
            undescribed.extend(held.iter().filter_map(commit_in).cloned());
            let deadline = Instant::now() + HOLD_TIMEOUT;
            let mut result = self.describe_and_clean_up(&mut undescribed);
            while result.is_err() && !held.is_empty() && Instant::now() < deadline {
                thread::sleep(RETRY_INTERVAL);
                result = self.describe_and_clean_up(&mut undescribed);
            }
            if let Some((commit, cause)) = held.iter().rev().find_map(commit_in).zip(result.err()) {
                let report = Report::CheckpointWriteFailed(v1::CheckpointWriteFailed {
                    step: commit.step,
                    reason: format!(
                        "its files are stored, but its description cannot be written ({cause}); \
                         until it is, only this cluster can resume from this checkpoint"
                    ),
                    out_of_space: false,
                });
                (self.shared).update(|control| control.report_best_effort(report));
            }
            for message in held {
                deliver(&self.shared, message);
            }
        }
    }

    /// Describes the retained checkpoints among `commits`. Older checkpoints are removed only after
    /// that, so the store always has a described one.
    fn describe_and_clean_up(
        &mut self,
        commits: &mut Vec<v1::CheckpointCommitted>,
    ) -> Result<(), String> {
        let replaced = commits
            .iter_mut()
            .flat_map(|it| std::mem::take(&mut it.replaced));
        let replaced = replaced.collect();
        let Some(newest) = commits.last_mut() else {
            return Ok(());
        };
        newest.replaced = replaced;
        let newest = newest.clone();
        commits.retain(|commit| {
            let manifests = commit.metadata.iter().flat_map(|data| &data.manifest);
            let mut files = manifests.flat_map(|manifest| &manifest.files);
            files.all(|file| newest.keep.contains(&file.name))
        });
        (commits.iter().rev()).try_for_each(|commit| self.describe(commit))?;
        commits.clear();
        self.clean_up(&newest);
        Ok(())
    }
}

fn deliver(shared: &Shared, message: Message) {
    let failpoint = failpoints::after_directive(&message);
    shared.update(|control| control.handle_message(message));
    if let Some(failpoint) = failpoint {
        failpoints::hit(shared, failpoint);
    }
}

fn directive_in(message: &Message) -> Option<&Directive> {
    match message {
        Message::Directive(directive) => directive.directive.as_ref(),
        _ => None,
    }
}

fn commit_in(message: &Message) -> Option<&v1::CheckpointCommitted> {
    match directive_in(message)? {
        Directive::Committed(commit) => Some(commit),
        _ => None,
    }
}
