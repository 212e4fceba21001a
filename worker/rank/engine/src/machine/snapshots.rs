//! Decides when to take a snapshot of the state for a checkpoint. A snapshot is skipped if too many
//! earlier ones are waiting to be committed, and postponed while an earlier one is being uploaded.

use std::collections::VecDeque;
use std::time::Duration;

use super::{JobSettings, RankPlan};

/// The number of further checkpoints of `checkpoint.keep_every` that may await their commit.
const MAX_WAITING_KEPT: usize = 100;

/// The time until the first timed checkpoint of a job that has resumed or fallen back.
const PERIOD_AFTER_RESTART: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// The newest step whose checkpoint was written, started or skipped.
    last: Option<u64>,
    /// Whether a checkpoint is overdue. Either the set of ranks changed before the last one was
    /// committed, the job's only checkpoint belongs to another cluster, one was postponed, or the
    /// ranks have agreed on a timed one.
    is_overdue: bool,
    /// Whether a rank may still be writing a checkpoint that is timed or goes to a bucket. Waiting
    /// for it would let a slow store stop training.
    is_uploading: bool,
    /// The steps of the snapshots that cannot be committed yet. Each waits until all ranks know
    /// that the step records before it are durable.
    waiting: VecDeque<u64>,
    /// The step of the newest committed checkpoint.
    committed: Option<u64>,
    /// The time at which a timed checkpoint is due. The first step after a snapshot sets it.
    due_at: Option<Duration>,
    /// The limit on the next period after a restart. It doubles with each checkpoint.
    max_period: Option<Duration>,
    /// The step of the last snapshot, if the set of ranks has changed since. A writer may be gone.
    interrupted: Option<u64>,
}

impl Snapshots {
    /// Shortens the first periods, so that a job advances even if it keeps losing all of its ranks.
    pub(crate) fn mark_restarted(&mut self) {
        self.max_period = Some(PERIOD_AFTER_RESTART);
    }

    /// Returns the time until this rank wants a checkpoint, and starts the timer if necessary.
    pub(crate) fn checkpoint_in_ms(&mut self, now: Duration, period: Duration) -> u64 {
        if self.interrupted > self.committed {
            return 0;
        }
        let period = self.max_period.map_or(period, |max| max.min(period));
        let due_at = *self.due_at.get_or_insert(now + period);
        // Rounding down would advance the shared timer in every step.
        let remaining_ms = due_at.saturating_sub(now).as_nanos().div_ceil(1_000_000);
        u64::try_from(remaining_ms).unwrap_or(u64::MAX)
    }

    /// Adopts the lowest [`Self::checkpoint_in_ms`] of all ranks, so that the timer outlives each
    /// of them. At 0, all take a checkpoint after this step, unless one is still writing.
    pub(crate) fn set_checkpoint_timer(&mut self, now: Duration, remaining_ms: u64) {
        let shared = now.saturating_add(Duration::from_millis(remaining_ms));
        self.due_at = Some(self.due_at.map_or(shared, |own| own.min(shared)));
        self.is_overdue |= remaining_ms == 0 && !self.is_uploading;
    }

    /// Records that the rank restored the checkpoint of `step`, or has initial values if it is 0.
    pub(super) fn on_restored(&mut self, step: u64) {
        self.last = (step > 0).then_some(step);
        self.committed = self.last;
    }

    /// Schedules a checkpoint after the next step.
    pub(super) fn mark_overdue(&mut self) {
        self.is_overdue = true;
    }

    pub(super) fn enter(&mut self, plan: &RankPlan, settings: &JobSettings) {
        let committed = (plan.committed > 0).then_some(plan.committed);
        self.committed = self.committed.max(committed);
        // Being assigned to a new process group proves that the coordinator is reachable.
        self.waiting.clear();
        self.is_uploading = false;
        if plan.start.is_recovery() {
            let step = plan.first_step;
            self.interrupted = self.interrupted.max(self.last);
            self.last = committed.filter(|committed| *committed == step);
            self.is_overdue = Self::last_scheduled(step, settings) > plan.committed;
        }
    }

    /// Whether a checkpoint is due at this step. The last step always needs one.
    pub(super) fn is_due(&self, step: u64, is_last: bool, settings: &JobSettings) -> bool {
        let is_wanted = self.is_overdue || Self::is_scheduled(step, settings);
        (is_last || is_wanted && !self.is_uploading) && self.last != Some(step)
    }

    fn is_scheduled(step: u64, settings: &JobSettings) -> bool {
        step > 0 && Self::last_scheduled(step, settings) == step
    }

    /// Returns the latest step up to `step` for which a checkpoint is scheduled, or 0.
    fn last_scheduled(step: u64, settings: &JobSettings) -> u64 {
        let multiple = |every: u64| step - step % every.max(1);
        multiple(settings.checkpoint_every).max(multiple(settings.checkpoint_keep_every))
    }

    /// Records whether a rank may be uploading. `step` is the number of applied steps.
    pub(super) fn set_uploading(&mut self, is_uploading: bool, step: u64, settings: &JobSettings) {
        self.is_overdue |=
            self.is_uploading && Self::is_scheduled(step, settings) && self.last != Some(step);
        self.is_uploading = is_uploading;
    }

    /// Whether a checkpoint of `step` would only fill the disk, since old checkpoints are removed
    /// only after a commit. Those of `checkpoint.keep_every` are meant to stay.
    pub(super) fn is_surplus(&self, step: u64, settings: &JobSettings) -> bool {
        let is_kept = step.is_multiple_of(settings.checkpoint_keep_every);
        let mut max_waiting = settings.checkpoint_keep as usize;
        if is_kept {
            max_waiting += MAX_WAITING_KEPT;
        }
        self.waiting.len() > max_waiting
    }

    pub(super) fn on_taken(&mut self, step: Option<u64>) {
        self.mark_handled(step);
        self.waiting.extend(step);
    }

    pub(super) fn mark_handled(&mut self, step: Option<u64>) {
        self.last = step;
        self.due_at = None;
        self.interrupted = None;
        self.max_period = self.max_period.and_then(|max| max.checked_mul(2));
        self.is_overdue = false;
    }

    /// Marks the records up to `step` as known by all ranks to be durable.
    pub(super) fn on_records_durable(&mut self, step: u64) {
        while self
            .waiting
            .pop_front_if(|waiting| *waiting <= step)
            .is_some()
        {}
    }

    /// Records that the checkpoint of `step` is committed, which covers all earlier ones.
    pub(super) fn on_committed(&mut self, step: u64) {
        self.committed = self.committed.max(Some(step));
    }

    /// Returns the step of the newest committed checkpoint, or 0.
    pub(crate) fn committed_step(&self) -> u64 {
        self.committed.unwrap_or_default()
    }

    /// Whether the checkpoint of a step, or a newer one, is committed.
    pub(super) fn is_committed(&self, step: u64) -> bool {
        self.committed >= Some(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::WorldStart;

    const PERIOD: Duration = Duration::from_secs(100);

    #[test]
    fn joining_rank_adopts_the_timer_of_the_others() {
        let mut snapshots = Snapshots::default();
        assert_eq!(snapshots.checkpoint_in_ms(Duration::ZERO, PERIOD), 100_000);
        snapshots.set_checkpoint_timer(Duration::ZERO, 3_000);
        assert_eq!(
            snapshots.checkpoint_in_ms(Duration::from_secs(1), PERIOD),
            2_000
        );
    }

    #[test]
    fn fast_steps_do_not_advance_the_timer() {
        let mut snapshots = Snapshots::default();
        for now in (0..1_000).map(|step| Duration::from_micros(100 * step)) {
            let remaining_ms = snapshots.checkpoint_in_ms(now, PERIOD);
            snapshots.set_checkpoint_timer(now, remaining_ms);
        }
        assert_eq!(snapshots.due_at, Some(PERIOD));
    }

    #[test]
    fn period_is_short_after_a_restart_and_then_doubles() {
        let mut snapshots = Snapshots::default();
        snapshots.mark_restarted();
        for (step, expected) in [(1, 30_000), (2, 60_000), (3, 100_000)] {
            assert_eq!(snapshots.checkpoint_in_ms(Duration::ZERO, PERIOD), expected);
            snapshots.on_taken(Some(step));
        }
    }

    #[test]
    fn timed_checkpoint_is_wanted_after_its_period_or_if_the_last_one_may_be_incomplete() {
        let wants = |snapshots: &mut Snapshots, now_s| {
            snapshots.checkpoint_in_ms(Duration::from_secs(now_s), Duration::from_secs(10)) == 0
        };
        let mut snapshots = Snapshots::default();
        let wanted = [50, 59, 60, 61].map(|now_s| wants(&mut snapshots, now_s));
        assert_eq!(wanted, [false, false, true, true]);
        snapshots.on_taken(Some(7));
        assert!(!wants(&mut snapshots, 62));
        let plan = RankPlan {
            first_step: 8,
            start: WorldStart::Recovery {
                is_evaluated: false,
            },
            ..RankPlan::default()
        };
        let settings = JobSettings {
            total_steps: 10,
            checkpoint_every: u64::MAX,
            checkpoint_keep: 1,
            checkpoint_keep_every: u64::MAX,
            evaluate_every: None,
            num_files: 2,
            is_optimizer_sharded: false,
            is_partitioned: false,
        };
        snapshots.enter(&plan, &settings);
        assert!(wants(&mut snapshots, 63));
        snapshots.on_committed(7);
        assert!(!wants(&mut snapshots, 64));
    }
}
