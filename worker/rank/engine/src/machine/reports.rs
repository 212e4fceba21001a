//! A rank's reports to the coordinator. A report is delayed until the data that it depends on is
//! durable.

use muster_proto::v1;
use v1::rank_report::Report;

use super::RankMachine;

impl RankMachine {
    /// Records that one of this rank's checkpoint files is durable.
    pub fn on_part_written(&mut self, part: v1::CheckpointPart) {
        self.parts.push_back(part);
    }

    /// Records that the rank has finished. `done` is reported once the final checkpoint is
    /// committed.
    pub fn on_done(&mut self, done: v1::Done) {
        if self.is_open() {
            self.done = Some(done);
            self.is_finished = true;
        }
    }

    /// Records that the job has failed. This rank first sends all step records itself, because a
    /// failure report from any rank ends the job and later records are rejected.
    pub fn on_failed(&mut self, failed: v1::Failed) {
        self.failed = Some(failed);
        self.records.mark_all_unsent();
    }

    /// Takes the reports that are ready to send. A checkpoint file is reported only once the
    /// records of all steps up to the checkpoint are durable, since those steps are never run
    /// again. Only the rank that sends the records needs to wait, because it writes a file of every
    /// checkpoint. Completion is reported once the final checkpoint is committed.
    pub fn take_reports(&mut self) -> Vec<Report> {
        let mut reports: Vec<Report> = self.closed.take().map(Report::Closed).into_iter().collect();
        let is_sender = self.is_saving() || self.plan.rank == 0;
        let first_unacked = self.records.first();
        let is_recorded = |step: u64| first_unacked.is_none_or(|(unacked, _)| step < unacked);
        // With replica groups, the sender may write no file.
        let holds_parts = is_sender || self.holdings.group.is_some();
        while let Some(part) = self
            .parts
            .pop_front_if(|part| !holds_parts || is_recorded(part.step))
        {
            reports.push(Report::CheckpointPart(part));
        }
        let snapshots = &self.snapshots;
        let is_ready = |done: &mut v1::Done| {
            snapshots.is_committed(done.step) && (!is_sender || is_recorded(done.step))
        };
        reports.extend(self.done.take_if(is_ready).map(Report::Done));
        let failed = self.failed.take_if(|_| self.records.first().is_none());
        reports.extend(failed.map(Report::Failed));
        reports
    }
}
