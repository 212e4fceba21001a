//! Stores the reports that must be resent for a process after a daemon or coordinator restart. Four
//! reports are kept: the newer checkpoints that the process has found, its progress as a standby
//! (`Following`), its arrangement (parallel layout or active replica groups), and the outcome of
//! its work in the current world. A `Closed` outcome describes the state that a rank holds after it
//! stops training in its world.

use muster_proto::v1::rank_report::Report;

/// The reports from one process that are still relevant.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportOutbox {
    newer_checkpoints: Option<Report>,
    progress: Option<Report>,
    arrangement: Option<Report>,
    outcome: Option<Report>,
}

impl ReportOutbox {
    /// Stores a report in place of the previous one of its kind.
    pub fn insert(&mut self, report: Report) {
        match (&self.outcome, &report) {
            (_, Report::NewerCheckpoints(_)) => self.newer_checkpoints = Some(report),
            (_, Report::Following(_)) => self.progress = Some(report),
            (_, Report::Arrangement(_) | Report::ActiveGroups(_)) => {
                self.arrangement = Some(report);
            }
            // A failure is final, whatever the process reports afterwards.
            (Some(Report::Failed(_)), _) => {}
            _ => self.outcome = Some(report),
        }
    }

    /// Drops the reports that become obsolete when the process enters another world.
    pub fn enter_world(&mut self) {
        self.progress = None;
        self.arrangement = None;
        self.newer_checkpoints = None;
        self.outcome
            .take_if(|outcome| !matches!(outcome, Report::Failed(_)));
    }

    /// Drops the reports that describe the exited process's state, because that state is gone.
    pub fn on_exit(&mut self) {
        self.progress = None;
        self.outcome
            .take_if(|outcome| matches!(outcome, Report::Closed(_)));
    }

    /// Returns the stored reports, with the outcome last.
    pub fn reports(&self) -> impl Iterator<Item = &Report> {
        self.newer_checkpoints
            .iter()
            .chain(&self.progress)
            .chain(&self.arrangement)
            .chain(&self.outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_proto::v1;

    #[test]
    fn latest_active_groups_are_kept_beside_the_outcome() {
        let active = |group| {
            Report::ActiveGroups(v1::ActiveGroups {
                groups: vec![group],
                excluded: Vec::new(),
            })
        };
        let closed = Report::Closed(v1::Closed::default());
        let mut outbox = ReportOutbox::default();
        for report in [active(0), closed.clone(), active(1)] {
            outbox.insert(report);
        }
        assert_eq!(outbox.reports().collect::<Vec<_>>(), [&active(1), &closed]);
    }

    #[test]
    fn later_report_replaces_only_those_it_supersedes() {
        let following = Report::Following(v1::Following::default());
        let closed = Report::Closed(v1::Closed::default());
        let failed = Report::Failed(v1::Failed::default());
        let stored = |outbox: &ReportOutbox| -> Vec<Report> { outbox.reports().cloned().collect() };

        let mut outbox = ReportOutbox::default();
        outbox.insert(closed.clone());
        outbox.insert(following.clone());
        assert_eq!(stored(&outbox), [following.clone(), closed.clone()]);
        let mut after_exit = outbox.clone();
        after_exit.on_exit();
        assert_eq!(stored(&after_exit), []);
        outbox.enter_world();
        assert_eq!(stored(&outbox), []);

        outbox.insert(failed.clone());
        outbox.insert(closed);
        outbox.enter_world();
        outbox.on_exit();
        assert_eq!(stored(&outbox), [failed]);
    }
}
