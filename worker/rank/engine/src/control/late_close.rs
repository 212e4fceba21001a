//! Keeps the coordinator waiting for a rank that cannot report its state yet, because its program is
//! in an update or in a collective. An update may include a save or a validation of many minutes.

use std::time::Duration;

use muster_proto::v1;

use super::Control;
use super::activity::Collective;

impl<L> Control<L> {
    /// Raises the hang limit that the coordinator assigns to at least `limit`.
    pub fn set_min_hang_limit(&mut self, limit: Duration) {
        self.min_hang_limit = limit;
        self.hang_limit = self.hang_limit.max(limit);
    }

    /// Applies that minimum to the assignment of the world that the rank is about to enter.
    pub(super) fn adopt_hang_limit(&mut self, assignment: &mut v1::Assignment) {
        let assigned = Duration::from_millis(assignment.collective_timeout_ms);
        self.hang_limit = assigned.max(self.min_hang_limit);
        assignment.collective_timeout_ms = self.hang_limit.as_millis() as u64;
    }

    pub(crate) fn set_collective(&mut self, collective: Collective) {
        self.collective = collective;
    }

    /// Whether the world is closed, but the program has not left its collective. The rank reports
    /// its state only afterwards, so that no later world depends on a program that is stuck.
    pub(super) fn is_leaving_collective(&self) -> bool {
        self.collective != Collective::Outside && !self.machine.is_open()
    }

    /// Returns the notice that this rank will report its state later, if the coordinator may be
    /// waiting for it. A rank whose activity has exceeded the hang limit sends none.
    #[must_use]
    pub fn closing(&self, now: Duration) -> Option<v1::Closing> {
        let is_pausing = self.pause_reason.is_some() && self.machine.is_open();
        let owes_report =
            is_pausing || self.machine.has_deferred_close() || self.is_leaving_collective();
        let is_hung = now.saturating_sub(self.activity.last_progress()) > self.hang_limit;
        (owes_report && !is_hung).then_some(v1::Closing {
            is_stuck: self.collective == Collective::Stuck,
        })
    }
}

#[cfg(test)]
mod tests {
    use v1::rank_report::Report;

    use super::*;
    use crate::control::{ActivityKind, Revoker};
    use crate::machine::{Cause, RankPlan, WorldStart};

    fn in_world() -> Control<()> {
        let mut control = Control::new(v1::Assignment {
            generation: 1,
            collective_timeout_ms: 600_000,
            ..v1::Assignment::default()
        });
        let plan = RankPlan {
            generation: 1,
            rank: 0,
            size: 2,
            first_step: 0,
            start: WorldStart::Cold,
            committed: 0,
        };
        assert!(control.enter(plan, Revoker(Box::new(|| ()))));
        control
    }

    #[test]
    fn rank_that_skips_used_data_is_not_hung() {
        let mut control = in_world();
        control.pause_reason = Some("a rank is joining".to_owned());
        let hour = Duration::from_hours(1);
        control.begin(ActivityKind::Computing(0), 7, Duration::ZERO);
        assert_eq!(control.closing(hour), None);
        control.on_skipping(3, 7, hour);
        assert!(control.closing(hour).is_some());
        let busy = control.busy(hour).unwrap();
        assert!(busy.is_skipping && busy.activity.contains("3 of 7 steps"));
        assert_eq!(control.closing(2 * hour), None);
        assert!(!control.busy(2 * hour).unwrap().is_skipping);
    }

    #[test]
    fn rank_in_an_update_answers_until_the_hang_limit() {
        let mut control = in_world();
        control.set_min_hang_limit(Duration::from_mins(30));
        control.begin(ActivityKind::Updating, 0, Duration::from_mins(5));
        assert!(control.machine().begin_apply());
        assert_eq!(control.closing(Duration::from_mins(6)), None);
        control.machine().close(1, Cause::default());
        assert!(control.closing(Duration::from_mins(35)).is_some());
        assert_eq!(control.closing(Duration::from_mins(36)), None);
    }

    #[test]
    fn program_never_shortens_the_assigned_limit() {
        for (minutes, expected_ms) in [(1, 600_000), (30, 1_800_000)] {
            let mut control = in_world();
            control.set_min_hang_limit(Duration::from_mins(minutes));
            let assignment = control.next_world().flatten().unwrap();
            assert_eq!(assignment.collective_timeout_ms, expected_ms);
        }
    }

    #[test]
    fn state_is_reported_once_the_program_has_left_its_collective() {
        let mut control = in_world();
        control.set_collective(Collective::Stuck);
        control.machine().close(1, Cause::default());
        assert_eq!(control.take_effects().reports, []);
        assert!(control.closing(Duration::ZERO).unwrap().is_stuck);
        control.set_collective(Collective::Outside);
        let report = control.take_effects().reports.remove(0).report;
        assert!(matches!(report, Some(Report::Closed(_))));
        assert_eq!(control.closing(Duration::ZERO), None);
    }
}
