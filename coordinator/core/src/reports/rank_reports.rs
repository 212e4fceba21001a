//! The leader's handling of the reports that workers forward from ranks and standbys.

use muster_cluster::ids::{Generation, History, ProcessId, Step, WorkerName};
use muster_cluster::state::{FoundCheckpoints, ProgramFailure};
use muster_planner::{ClosingNotice, SuspectSamples};
use muster_proto::v1;
use v1::rank_report::Report;

use super::process_role::ProcessRole;
use super::world::{WorldReports, with_worker};
use crate::io::Output;
use crate::links::Session;
use crate::ranks::RankFailure;

impl WorldReports<'_> {
    pub(super) fn on_report(
        &mut self,
        session: Session,
        worker: WorkerName,
        role: ProcessRole,
        key: v1::RankKey,
        report: Report,
        outputs: &mut Vec<Output>,
    ) {
        let process = ProcessId(key.process);
        let is_current = Generation(key.generation) == self.job.generation;
        if let Report::HostUnusable(failure) = report {
            if failure.is_disk_full {
                return self.on_disk_full(&worker, role, key, failure.reason);
            }
            return self.on_host_failure(&worker, role, key, failure.reason);
        }
        let ProcessRole::Rank(rank) = role else {
            return self.on_standby_report(process, report);
        };
        let tracker = &mut *self.tracker;
        match report {
            Report::Ready(ready) => tracker.record_ready(process, ready, false),
            // A checkpoint file stays valid even if an earlier world wrote it.
            Report::CheckpointPart(part) => {
                if let Err(disagreement) = tracker.record_part(part) {
                    tracker.failure_reason.get_or_insert(disagreement);
                }
            }
            // A fatal error fails the job even if an earlier world reported it.
            Report::Failed(failed) => {
                let workers = self.describe_workers(&failed.ranks);
                let program_failure = ProgramFailure::new(rank, failed.program_exit_code);
                let failure = RankFailure {
                    key,
                    rank,
                    worker,
                    message: failed.message + &workers,
                    is_final: true,
                    program_failure: program_failure.map(|it| it.in_step(failed.step.map(Step))),
                };
                self.on_rank_failed(failure);
            }
            Report::Exiting(exiting) => self.on_rank_lost(&worker, rank, key, exiting.reason),
            _ if !is_current => *self.num_stale += 1,
            Report::SuspectSamples(samples) => {
                let shards = samples.shards.into_iter();
                tracker.observed.suspect_samples = Some(SuspectSamples {
                    step: Step(samples.step),
                    rows: shards.map(|shard| (shard.shard, shard.rows)).collect(),
                });
            }
            Report::Closed(closed) => {
                let failure = closed.failed_at_start.then(|| RankFailure {
                    key,
                    rank,
                    worker: worker.clone(),
                    message: closed.reason.clone(),
                    is_final: false,
                    program_failure: None,
                });
                if tracker
                    .record_closed(rank, &worker, closed, self.now.monotonic_ms)
                    .is_err()
                {
                    *self.num_stale += 1;
                } else if let Some(failure) = failure {
                    self.on_rank_failed(failure);
                }
            }
            Report::CheckpointDamaged(damaged) => {
                let history = History(damaged.history);
                tracker.damaged_checkpoint.get_or_insert((
                    history,
                    Step(damaged.step),
                    with_worker(&damaged.reason, &worker),
                ));
            }
            Report::Done(done) => {
                tracker.final_reports.insert(process, done);
            }
            Report::SettingsRequest(request) => {
                tracker.settings_requests.insert(process, request);
            }
            Report::WrongKind(wrong) => {
                tracker.wrong_kind_reason.get_or_insert(wrong.reason);
            }
            Report::Arrangement(arrangement) => {
                if tracker.record_arrangement(&arrangement) {
                    self.observations
                        .queue_arrangement_event(self.now, key, arrangement);
                }
            }
            Report::ActiveGroups(active) => {
                tracker.observed.active_groups = active.groups.into_iter().collect();
                tracker.observed.excluded_groups = active.excluded.into_iter().collect();
                tracker.observed.groups_reported_ms = self.now.monotonic_ms;
            }
            Report::NewerCheckpoints(found) => self.on_newer_checkpoints(found.into()),
            Report::ScriptHang(hang) => self.on_script_hang(key, hang),
            Report::Closing(closing) => {
                let notice = ClosingNotice {
                    received_ms: self.now.monotonic_ms,
                    is_stuck: closing.is_stuck,
                };
                tracker.observed.closing_notices.insert(rank, notice);
            }
            Report::LinkUsage(usage) => {
                tracker.link_usage.insert(rank, usage);
            }
            Report::Busy(busy) => self.on_busy(session, key, busy, outputs),
            // The process sent this before it learned that it had become a rank.
            Report::Following(_) | Report::CheckpointWriteFailed(_) | Report::HostUnusable(_) => {
                *self.num_stale += 1;
            }
        }
    }

    fn on_standby_report(&mut self, process: ProcessId, report: Report) {
        let tracker = &mut *self.tracker;
        match report {
            Report::Ready(ready) => tracker.record_ready(process, ready, true),
            Report::Following(following) => tracker.record_following(process, following),
            Report::Failed(failed) => self.on_standby_lost(process, failed.message),
            _ => *self.num_stale += 1,
        }
    }

    /// Formats the workers of the given ranks as a parenthesized message suffix. Returns an empty
    /// string if there are no ranks.
    fn describe_workers(&self, ranks: &[u32]) -> String {
        let world = self.job.world.as_ref();
        let location = |rank: &u32| {
            let placement = world?.ranks.get(*rank as usize)?;
            Some(format!("rank {rank} on {}", placement.location.worker))
        };
        let locations: Vec<String> = ranks.iter().filter_map(location).collect();
        if locations.is_empty() {
            return String::new();
        }
        format!(" ({})", locations.join(", "))
    }

    /// Handles the checkpoints that a starting rank has found in its job's folder.
    fn on_newer_checkpoints(&mut self, found: FoundCheckpoints) {
        if self.replicated.has_lost(self.job, &found) {
            self.tracker.lost_checkpoints = Some(Box::new(found));
            self.tracker.is_outdated = true;
        }
    }
}
