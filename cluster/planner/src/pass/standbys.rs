//! The part of a planning pass that starts and stops standbys, within the queue's allotments.

use muster_cluster::command::Command;

use super::Pass;
use crate::devices::Devices;
use crate::queue::Allotment;
use crate::rank_status::RunningJob;
use crate::standby;

/// The time for which a job starts no standby after one was preempted. The queue keeps no state, so
/// it could otherwise start and preempt one in every other pass.
const PREEMPTED_STANDBY_DELAY_MS: u64 = 5_000;

impl<'a> Pass<'a> {
    /// Starts or stops one standby. A job that is short of ranks may use any free device.
    pub(super) fn plan_standby(&mut self, running: &RunningJob<'a>, allotment: Option<&Allotment>) {
        let is_short = standby::is_short_of_ranks(running);
        let available = if is_short {
            self.reservations.free()
        } else {
            self.reservations.unreserved()
        };
        let command = standby::next(running, available, || {
            let since_ms = (running.observed_world).and_then(|it| it.standby_preempted_ms);
            let must_wait = |ms| running.now_ms.saturating_sub(ms) < PREEMPTED_STANDBY_DELAY_MS;
            if since_ms.is_some_and(must_wait) || (!is_short && self.num_searches_left == 0) {
                return None;
            }
            let locate = |free: &Devices<'_>| standby::best_location(running, free);
            let allotment = allotment.filter(|allotment| !allotment.groups.is_empty());
            // The allotted devices may be on workers where the job's processes fail.
            let allotted = || locate(&self.allotted_devices(allotment?));
            match self.schedule.unpromised(available) {
                // Elsewhere, the standby could be preempted and started again in every pass.
                Some(unpromised) => allotted()
                    .or_else(|| locate(&unpromised))
                    .or_else(|| locate(is_short.then_some(available)?)),
                None if is_short || allotment.is_none() => locate(available),
                None => allotted().or_else(|| locate(self.reservations.free())),
            }
        });
        if let Some(command @ Command::StartStandby { .. }) = &command {
            self.num_searches_left = self.num_searches_left.saturating_sub(1);
            self.reservations.take(running.job, command);
        } else if let Some(Command::EndStandby { process, .. }) = &command
            && standby::is_ended_by_queue(running, *process)
        {
            self.plan.preempted_standbys.insert(running.name.clone());
        }
        self.plan.commands.extend(command);
    }
}
