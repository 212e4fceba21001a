//! Tells the coordinator if a submitted program turns out to be of another kind than was guessed. A
//! local run reads the program's report itself. See ADR 73.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;

use muster_program::jobs::ProgramSpec;
use muster_program::launch::relaunch::{KindReport, POLL_INTERVAL};
use muster_proto::v1;
use v1::rank_report::Report;

use crate::shared::Shared;

/// Waits for the program's report on a thread, until it is dropped.
pub(crate) struct KindWatcher {
    /// The thread ends when this channel closes.
    _stop: mpsc::Sender<()>,
}

impl KindWatcher {
    /// Gives `program` a file for its report, if the job's kind can be corrected. A program without
    /// one exits with advice instead.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        assignment: &v1::Assignment,
        program: &mut ProgramSpec,
    ) -> Option<Self> {
        if !assignment.can_correct_kind {
            return None;
        }
        // Only a report creates the file, so a rank that is killed leaves nothing behind. Other
        // accounts cannot guess its name.
        let random = RandomState::new().hash_one(assignment.process);
        let file = std::env::temp_dir().join(format!("muster-kind-{random:016x}.json"));
        let (stop, stopped) = mpsc::channel();
        let shared = Arc::clone(shared);
        let watched = file.clone();
        let thread = thread::Builder::new().name("kind".to_owned());
        thread
            .spawn(move || watch(&shared, &watched, &stopped))
            .ok()?;
        program.plan.relaunch_file = Some(file);
        Some(Self { _stop: stop })
    }
}

fn watch(shared: &Shared, file: &Path, stopped: &mpsc::Receiver<()>) {
    while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        if let Some(report) = KindReport::take(file) {
            let reason = report.notice();
            let report = Report::WrongKind(v1::WrongKind { reason });
            shared.update(|control| control.report(report));
        }
    }
}
