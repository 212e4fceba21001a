//! The leader's handling of the reports that workers forward from ranks and standbys.

use muster_cluster::ids::{Generation, History, JobName, ProcessId, Step};
use muster_cluster::state::ProgramFailure;
use muster_planner::{ClosingNotice, SuspectSamples};
use muster_proto::v1;
use v1::rank_report::Report;

use super::process_role::ProcessRole;
use super::reports::with_worker;
use super::{Coordinator, Now, Output};
use crate::links::Session;
use crate::ranks::RankFailure;

impl Coordinator {
    pub(super) fn on_process_report(
        &mut self,
        session: Session,
        report: v1::RankReport,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let (Some(key), Some(report)) = (report.key, report.report) else {
            return;
        };
        let Some((job, worker, role)) = self.resolve_role(session, &key) else {
            return;
        };
        if let (ProcessRole::Rank(rank), Report::CheckpointWriteFailed(write_failure)) =
            (role, &report)
        {
            let key = v1::RankKey {
                rank: rank.0,
                ..key
            };
            return self.queue_write_failure_event(key, worker.to_string(), write_failure.clone());
        }
        let process = ProcessId(key.process);
        let is_current = Generation(key.generation) == self.state.jobs[&job].generation;
        if let Report::HostUnusable(failure) = report {
            if failure.is_disk_full {
                return self.on_disk_full(&job, &worker, role, key, failure.reason);
            }
            return self.on_host_failure(&job, &worker, role, key, failure.reason, now);
        }
        let ProcessRole::Rank(rank) = role else {
            return self.on_standby_report(&job, process, report, now);
        };
        let tracker = self.tracker_mut(&job);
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
                let workers = self.describe_workers(&job, &failed.ranks);
                let program_failure = ProgramFailure::new(rank, failed.program_exit_code);
                let failure = RankFailure {
                    key,
                    rank,
                    worker,
                    message: failed.message + &workers,
                    is_final: true,
                    program_failure: program_failure.map(|it| it.in_step(failed.step.map(Step))),
                };
                self.on_rank_failed(&job, failure);
            }
            Report::Exiting(exiting) => self.on_rank_lost(&job, &worker, rank, key, exiting.reason),
            _ if !is_current => self.num_stale_reports += 1,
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
                    .record_closed(rank, &worker, closed, now.monotonic_ms)
                    .is_err()
                {
                    self.num_stale_reports += 1;
                } else if let Some(failure) = failure {
                    self.on_rank_failed(&job, failure);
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
                    self.queue_arrangement_event(key, arrangement);
                }
            }
            Report::ActiveGroups(active) => {
                tracker.observed.active_groups = active.groups.into_iter().collect();
                tracker.observed.excluded_groups = active.excluded.into_iter().collect();
                tracker.observed.groups_reported_ms = now.monotonic_ms;
            }
            Report::NewerCheckpoints(found) => self.on_newer_checkpoints(&job, found.into()),
            Report::ScriptHang(hang) => self.on_script_hang(&job, key, hang),
            Report::Closing(closing) => {
                let notice = ClosingNotice {
                    received_ms: now.monotonic_ms,
                    is_stuck: closing.is_stuck,
                };
                tracker.observed.closing_notices.insert(rank, notice);
            }
            Report::LinkUsage(usage) => {
                tracker.link_usage.insert(rank, usage);
            }
            Report::Busy(busy) => self.on_busy(session, &job, key, busy, outputs),
            // The process sent this before it learned that it had become a rank.
            Report::Following(_) | Report::CheckpointWriteFailed(_) | Report::HostUnusable(_) => {
                self.num_stale_reports += 1;
            }
        }
    }

    fn on_standby_report(&mut self, job: &JobName, process: ProcessId, report: Report, now: Now) {
        let tracker = self.tracker_mut(job);
        match report {
            Report::Ready(ready) => tracker.record_ready(process, ready, true),
            Report::Following(following) => tracker.record_following(process, following),
            Report::Failed(failed) => self.on_standby_lost(job, process, failed.message, now),
            _ => self.num_stale_reports += 1,
        }
    }

    /// Formats the workers of the given ranks as a parenthesized message suffix. Returns an empty
    /// string if there are no ranks.
    fn describe_workers(&self, job: &JobName, ranks: &[u32]) -> String {
        let world = self.state.jobs.get(job).and_then(|job| job.world.as_ref());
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
}
