//! The leader's response to a rank that reports a long-running activity.
//!
//! A stalled step is published as an event, and the stack traces of the blocking rank go to the
//! job's log. A slow step looks the same as a hang, so no process is killed.

use muster_cluster::ids::ProcessId;
use muster_proto::v1;
use v1::observation::Kind as ObservationKind;
use v1::rank_directive::Directive;
use v1::to_worker::Message as ToWorker;

use super::world::WorldReports;
use crate::io::Output;
use crate::links::Session;
use crate::messages::{directive_message, rank_key};

/// A stall is published only if it is this many times as long as the last published stall of the
/// same world. A hang is thus reported at growing intervals, but a recurring slow evaluation is
/// reported only once.
const REPEAT_FACTOR: u64 = 3;

/// The minimum duration before a stall reported by a waiting rank is published. The blocking rank's
/// report names the cause, and normally arrives before this time.
const MIN_WAITING_MS: u64 = 20_000;

/// A shorter skip is not a stall. The rank reports it anyway, because many may follow each other.
const MIN_SKIPPING_MS: u64 = 10_000;

/// All ranks of a world may be skipping at once, but each needs only one notice per hang limit.
const KEEP_WAITING_INTERVAL_MS: u64 = 5000;

impl WorldReports<'_> {
    /// Handles the watchdog's diagnosis of a torchrun script. The ranks restart it themselves.
    pub(super) fn on_script_hang(&mut self, key: v1::RankKey, hang: v1::ScriptHang) {
        if hang.should_publish {
            self.observations
                .push(ObservationKind::Stalled(v1::StepStalled {
                    key: Some(key),
                    time: self.now.wall_s(),
                    step: 0,
                    duration_ms: hang.duration_ms,
                    reason: hang.reason.clone(),
                }));
        }
        self.tracker.script_hang = Some((hang, self.now.monotonic_ms));
    }

    /// Handles a report from a rank of the job's current world.
    pub(super) fn on_busy(
        &mut self,
        session: Session,
        key: v1::RankKey,
        busy: v1::Busy,
        outputs: &mut Vec<Output>,
    ) {
        let now_ms = self.now.monotonic_ms;
        if busy.is_pulling {
            let pulling_ms = &mut self.tracker.pulling_ms;
            pulling_ms.insert(ProcessId(key.process), now_ms);
            return;
        }
        let is_skipping = busy.is_skipping;
        if is_skipping {
            self.extend_timeouts(outputs);
            if busy.duration_ms < MIN_SKIPPING_MS {
                return;
            }
        }
        let is_script = self.job.spec.is_script();
        let step = busy.step.saturating_add(1);
        let duration_ms = busy.duration_ms;
        let is_waiting = busy.is_waiting;
        let tracker = &mut *self.tracker;
        tracker
            .busy_reports
            .insert(ProcessId(key.process), (busy, now_ms));
        if let Some(since) = &mut tracker.observed.closing_since_ms {
            // This rank is responsive. It reports that it has stopped once its torchrun script has
            // exited.
            if is_script {
                *since = now_ms;
            }
            return;
        }
        let is_due = duration_ms >= tracker.published_stall_ms.saturating_mul(REPEAT_FACTOR)
            && (!is_waiting || duration_ms >= MIN_WAITING_MS);
        if is_script || !is_due {
            return;
        }
        let progress = self.replicated.job_progress(self.name);
        let explain = |progress| self.tracker.stall_reason(self.job, progress, now_ms);
        let Some(reason) = progress.and_then(explain) else {
            return;
        };
        self.tracker.published_stall_ms = duration_ms;
        self.observations
            .push(ObservationKind::Stalled(v1::StepStalled {
                key: Some(key),
                time: self.now.wall_s(),
                step,
                duration_ms,
                reason,
            }));
        if !is_waiting && !is_skipping {
            let job = self.name.to_string();
            let message = ToWorker::Stacks(v1::DumpStacks { job });
            outputs.push(Output::ToWorker { session, message });
        }
    }

    /// Tells all ranks of a job that one of them is making progress.
    fn extend_timeouts(&mut self, outputs: &mut Vec<Output>) {
        let now_ms = self.now.monotonic_ms;
        let last_ms = &mut self.tracker.keep_waiting_ms;
        if last_ms.is_some_and(|last_ms| now_ms < last_ms + KEEP_WAITING_INTERVAL_MS) {
            return;
        }
        *last_ms = Some(now_ms);
        let Some(world) = &self.job.world else {
            return;
        };
        for (rank, placement) in (0u32..).zip(&world.ranks) {
            let location = &placement.location;
            if let Some((session, link)) = self.links.get_by_worker(&location.worker)
                && link.node.incarnation == location.incarnation
            {
                let key = rank_key(self.name, world, rank, placement.process);
                let message = directive_message(&key, Directive::KeepWaiting(v1::KeepWaiting {}));
                outputs.push(Output::ToWorker { session, message });
            }
        }
    }
}
