//! The reports that a rank has sent and must resend if its worker daemon restarts. A worker keeps a
//! similar outbox for a new coordinator.

use muster_proto::v1;
use muster_worker_core::outbox::ReportOutbox;
use v1::rank_report::Report;

/// The reports that are still relevant. A rank's key identifies it in reports, and changes with
/// each world that it joins. A checkpoint file is reported under the key that the rank had when it
/// wrote the file. All other reports use the current key.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    ready: Option<Report>,
    /// Files that are not known to be part of a committed checkpoint.
    parts: Vec<(v1::RankKey, v1::CheckpointPart)>,
    /// The progress and final status of the process.
    progress: ReportOutbox,
}

impl Outbox {
    pub(crate) fn insert(&mut self, key: &v1::RankKey, report: &Report) {
        match report {
            Report::Ready(_) => self.ready = Some(report.clone()),
            Report::CheckpointPart(part) => {
                // The final checkpoint of a run is rewritten until it is complete.
                let part = (key.clone(), part.clone());
                if !self.parts.contains(&part) {
                    self.parts.push(part);
                }
            }
            // Rank 0 of the next world reports these again.
            Report::SuspectSamples(_) => {}
            progress => self.progress.insert(progress.clone()),
        }
    }

    /// Drops the reports that become obsolete when the rank is assigned to a new world.
    pub(crate) fn enter_world(&mut self, key: &v1::RankKey) {
        self.progress.enter_world();
        self.parts
            .retain(|(part_key, _)| part_key.history == key.history);
    }

    /// Drops the files covered by the committed checkpoint of `step`.
    pub(crate) fn on_committed(&mut self, step: u64) {
        self.parts.retain(|(_, part)| part.step > step);
    }

    /// Returns all relevant reports in the order in which to resend them.
    pub(crate) fn to_resend(&self, current_key: &v1::RankKey) -> Vec<v1::RankReport> {
        let with_current_key = |report: &Report| (current_key.clone(), report.clone());
        let ready = self.ready.iter().map(with_current_key);
        let parts = self.parts.iter().cloned();
        let parts = parts.map(|(key, part)| (key, Report::CheckpointPart(part)));
        let reports = ready
            .chain(parts)
            .chain(self.progress.reports().map(with_current_key));
        reports
            .map(|(key, report)| v1::RankReport {
                key: Some(key),
                report: Some(report),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(history: u64, generation: u64) -> v1::RankKey {
        v1::RankKey {
            history,
            generation,
            ..Default::default()
        }
    }

    fn part(step: u64) -> Report {
        Report::CheckpointPart(v1::CheckpointPart {
            step,
            ..Default::default()
        })
    }

    fn rank_report(key: v1::RankKey, report: Report) -> v1::RankReport {
        v1::RankReport {
            key: Some(key),
            report: Some(report),
        }
    }

    #[test]
    fn resends_relevant_reports_but_not_those_of_old_worlds_or_histories() {
        let mut outbox = Outbox::default();
        let ready = Report::Ready(v1::Ready {
            address: "127.0.0.1:4000".to_owned(),
            replication_address: "127.0.0.1:4001".to_owned(),
            generation: None,
        });
        let closed = Report::Closed(v1::Closed::default());
        for report in [ready.clone(), part(5), part(10), closed.clone()] {
            outbox.insert(&key(1, 2), &report);
        }
        let expected = [
            rank_report(key(1, 2), ready.clone()),
            rank_report(key(1, 2), part(5)),
            rank_report(key(1, 2), part(10)),
            rank_report(key(1, 2), closed),
        ];
        assert_eq!(outbox.to_resend(&key(1, 2)), expected);
        outbox.on_committed(5);
        outbox.enter_world(&key(1, 3));
        let expected = [
            rank_report(key(1, 3), ready.clone()),
            rank_report(key(1, 2), part(10)),
        ];
        assert_eq!(outbox.to_resend(&key(1, 3)), expected);
        outbox.enter_world(&key(2, 4));
        assert_eq!(
            outbox.to_resend(&key(2, 4)),
            [rank_report(key(2, 4), ready)]
        );
    }
}
