//! The agent's state for one process.

use muster_proto::v1;
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::to_rank::Message as ToRank;

use super::Output;
use crate::outbox::ReportOutbox;

/// The state of one process. Kept until the coordinator needs no more reports about the process.
#[derive(Debug)]
pub(super) struct Process {
    /// The current world and rank.
    pub(super) key: v1::RankKey,
    pub(super) pid: Option<u32>,
    /// Messages queued until the process connects, starting with its latest assignment. `None` once
    /// the process has connected.
    pub(super) pending: Option<Vec<ToRank>>,
    /// The addresses on which the process accepts connections from other ranks and from standbys.
    pub(super) ready: v1::Ready,
    pub(super) outbox: ReportOutbox,
    /// Checkpoint files written in the current history and not yet known to be committed.
    pub(super) checkpoint_parts: Vec<v1::CheckpointPart>,
    pub(super) exited: Option<v1::RankExited>,
    /// Whether the coordinator no longer needs an exit report for this process.
    pub(super) is_exit_requested: bool,
    /// Whether the process has no work because a daemon restart lost its first assignment.
    pub(super) is_unassigned: bool,
    /// Whether the coordinator has given this process's id to a new one, which cannot start until
    /// this one has exited. A restored or rebuilt cluster does not know which ids were used.
    pub(super) has_successor: bool,
}

impl Process {
    pub(super) fn new(key: v1::RankKey) -> Self {
        Self {
            key,
            pid: None,
            pending: Some(Vec::new()),
            ready: v1::Ready::default(),
            outbox: ReportOutbox::default(),
            checkpoint_parts: Vec::new(),
            exited: None,
            is_exit_requested: false,
            is_unassigned: false,
            has_successor: false,
        }
    }

    /// Removes and returns the queued messages. The flag is true if one of them is an assignment.
    pub(super) fn take_pending(&mut self) -> (Vec<ToRank>, bool) {
        let pending = self.pending.take().unwrap_or_default();
        let is_assigned = pending
            .iter()
            .any(|message| matches!(message, ToRank::Assignment(_)));
        (pending, is_assigned)
    }

    /// Sends a message to the process, or queues it until the process connects.
    pub(super) fn send(&mut self, message: ToRank, outputs: &mut Vec<Output>) {
        match &mut self.pending {
            Some(pending) => pending.push(message),
            None => outputs.push(Output::ToRank(self.key.clone(), message)),
        }
    }

    /// Moves the process to another world and drops the old world's reports and messages. Its
    /// checkpoint files stay valid unless the job rolls back to a checkpoint.
    pub(super) fn enter_world(&mut self, key: v1::RankKey) {
        if self.key.history == key.history {
            self.outbox.enter_world();
        } else {
            self.checkpoint_parts.clear();
            self.outbox = ReportOutbox::default();
        }
        self.key = key;
        if let Some(pending) = &mut self.pending {
            pending.clear();
        }
    }

    /// Returns true if the directive targets the current generation, or is of a kind that stays
    /// valid until the next rollback. A process that has exited accepts only `Exit`.
    pub(super) fn accepts(&self, key: &v1::RankKey, directive: &Directive) -> bool {
        let is_exit = matches!(directive, Directive::Exit(_));
        let spans_generations =
            is_exit || matches!(directive, Directive::Committed(_) | Directive::Stop(_));
        let is_match = key.generation == self.key.generation
            || spans_generations && key.history == self.key.history;
        is_match && (is_exit || self.exited.is_none())
    }

    /// Stores a report if it must be resent on a new stream.
    pub(super) fn store_for_resend(&mut self, key: &v1::RankKey, report: &Report) {
        if let Report::CheckpointPart(part) = report {
            if key.history == self.key.history && !self.checkpoint_parts.contains(part) {
                self.checkpoint_parts.push(part.clone());
            }
            return;
        }
        if let Report::Ready(ready) = report {
            // This holds beyond the world whose key it has.
            self.ready = ready.clone();
        } else if matches!(
            report,
            Report::SuspectSamples(_)
                | Report::CheckpointWriteFailed(_)
                | Report::Busy(_)
                | Report::Closing(_)
                | Report::LinkUsage(_)
                | Report::ScriptHang(_)
                | Report::Exiting(_)
        ) {
            // These reports need not be stored. Rank 0 of the next world repeats the report of
            // samples that are suspected of causing crashes. The exit itself is stored, and the
            // other reports are informational.
        } else if key.generation == self.key.generation
            || key.history == self.key.history && matches!(report, Report::Failed(_))
        {
            self.outbox.insert(report.clone());
        }
    }
}
