//! User-facing views of jobs and workers, built from the replicated state and the leader's
//! observations.
//!
//! A job's view describes its current world (process group, numbered by its generation) and its
//! standbys. The messages in `muster_proto::v1` document the individual fields.

use std::collections::BTreeMap;

use muster_cluster::Timeouts;
use muster_cluster::ids::{JobName, ProcessId, RankId, WorkerName};
use muster_cluster::job::keys;
use muster_cluster::job::variables::mask_reason;
use muster_cluster::state::{ClusterState, Job, LedgerEntry, Phase, STORING_OUTPUTS};
use muster_proto::event::RankTime;
use muster_proto::{convert, v1};

use crate::goodput::LiveStatus;
use crate::group_view::with_group;
use crate::io::{Now, ms_to_seconds};
use crate::job_progress::JobProgress;
use crate::leader::LeaderState;
use crate::leader::idle_gpus::job_gpu_use;
use crate::replicated::Replicated;
use crate::revision_view::{self, Arguments};
use crate::stall;
use crate::steady_clock::SteadyClock;

mod activity;
mod demand;
mod exec_target;
mod moves;
mod queue;
mod workers;

pub use exec_target::ExecTarget;
pub use moves::{DueOutputs, Reach};

/// Read-only access to what a coordinator knows. Only the leader has observations.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    pub(crate) replicated: &'a Replicated,
    /// The cluster state in `replicated`.
    pub(crate) state: &'a ClusterState,
    pub(crate) leader: &'a LeaderState,
    pub(crate) clock: &'a SteadyClock,
    pub(crate) timeouts: Timeouts,
    /// The time of the last input.
    pub(crate) now: Now,
}

impl View<'_> {
    /// Returns the view of the job with this name, if any.
    #[must_use]
    pub fn job_view(&self, name: &str) -> Option<v1::JobView> {
        let name = JobName::new(name).ok()?;
        let (job, progress) = self.replicated.job_and_progress(&name)?;
        Some(self.build_job_view(&name, &job, &progress))
    }

    /// Like [`Self::job_view`], with the job's `settings`.
    #[must_use]
    pub fn job_view_with_settings(&self, name: &str) -> Option<v1::JobView> {
        let name = JobName::new(name).ok()?;
        let (job, progress) = self.replicated.job_and_progress(&name)?;
        let settings = job.spec.table().settings().with_masked_secrets();
        let entries = settings.iter();
        let settings = entries.map(|(key, entry)| (key.to_owned(), entry.text.clone()));
        Some(v1::JobView {
            settings: settings.collect(),
            ..self.build_job_view(&name, &job, &progress)
        })
    }

    /// Returns the jobs whose checkpoints are failing.
    #[must_use]
    pub fn checkpoint_failures(&self) -> Vec<(String, v1::CheckpointFailureView)> {
        let jobs = self.state.open_jobs();
        jobs.filter_map(|(name, job)| {
            let health = &self.replicated.job_progress(name)?.checkpoints;
            Some((
                name.to_string(),
                health.failure_view(job, self.now.wall_ms)?,
            ))
        })
        .collect()
    }

    /// Returns a job's ledger, which records the steps that each world ran and the hashes needed to
    /// verify them. Returns `None` if no job has this name.
    #[must_use]
    pub fn ledger(&self, name: &str, arguments: Arguments) -> Option<v1::LedgerReply> {
        let name = JobName::new(name).ok()?;
        let (job, progress) = self.replicated.job_and_progress(&name)?;
        let outcome = match &job.phase {
            Phase::Ended(outcome) => Some(convert::finish(&name, job.generation, outcome)),
            _ => None,
        };
        let world = |entry: &LedgerEntry| v1::WorldRecord {
            history: entry.history.0,
            generation: entry.generation.0,
            first_step: entry.first_step.0,
            last_step: progress
                .last_step_by_generation
                .get(&entry.generation.0)
                .copied(),
            ranks: convert::placements(&entry.ranks),
            reason: mask_reason(&entry.reason),
            stamp_ms: entry.stamp_ms,
            class: entry.class.as_ref().map(Into::into),
            told_hash: progress
                .ledger_hashes
                .get(&entry.generation.0)
                .cloned()
                .unwrap_or_default(),
            unmasked_hash: String::new(),
        };
        let mut worlds: Vec<_> = job.ledger.iter().map(world).collect();
        for (world, entry) in worlds.iter_mut().zip(&job.ledger) {
            if world.reason != entry.reason {
                world.unmasked_hash.clone_from(&entry.hash);
            }
        }
        let spec = revision_view::masked_spec(&job.spec, arguments);
        let committed = progress.manifest_hashes.iter();
        let committed = committed.map(|((history, step), hash)| v1::CommittedCheckpoint {
            history: *history,
            step: *step,
            manifest_hash: hash.clone(),
        });
        Some(v1::LedgerReply {
            worlds,
            manifests: self.replicated.current_manifests(&job),
            job_spec: Some(convert::job_to_proto(&spec)),
            identity: job.spec.work.identity.clone(),
            history: job.history.0,
            step: progress.applied_steps(&job),
            outcome,
            committed: committed.collect(),
            branches: self.replicated.current_branches(&job),
            revisions: revision_view::masked(&job, arguments),
            // A client of 0.6.0 requires these two flags.
            accepts_branches: true,
            records_revisions: true,
        })
    }

    fn build_job_view(&self, name: &JobName, job: &Job, progress: &JobProgress) -> v1::JobView {
        let latest = progress.latest_kept_step(job);
        let tracker = self.leader.current_tracker(name, job);
        let num_lost_ranks = (self.leader).num_lost_ranks(name, job, self.now, self.timeouts);
        let reason = match &job.phase {
            Phase::Ended(outcome) => outcome.reason.clone(),
            Phase::Storing(outcome) if outcome.reason.is_empty() => STORING_OUTPUTS.to_owned(),
            Phase::Storing(outcome) => format!("{}; {STORING_OUTPUTS}", outcome.reason),
            _ => {
                let stall = || tracker?.stall_reason(job, progress, self.now.monotonic_ms);
                let eviction = job.queue.eviction.iter();
                let reasons = eviction.map(|eviction| eviction.reason.clone());
                let waiting = self.leader.waits.get(name).map(|wait| wait.reason.clone());
                let health = waiting.as_ref().and_then(|_| self.leader.health_note());
                let failing = waiting
                    .as_ref()
                    .and_then(|_| self.leader.failing_worker_note());
                let pool = waiting.as_ref().and_then(|_| self.pool_note(name));
                let cause = waiting.or_else(|| self.pulling_note(name, job));
                let cause = cause.or_else(|| self.move_note(name, job));
                let cause = cause.or_else(stall).or_else(|| self.offline_note(job));
                let reasons = reasons
                    .chain(cause)
                    .chain(pool)
                    .chain(health)
                    .chain(failing);
                reasons.collect::<Vec<_>>().join("; ")
            }
        };
        let outcome = match &job.phase {
            Phase::Ended(outcome) => Some(convert::finish(name, job.generation, outcome)),
            _ => None,
        };
        v1::JobView {
            job: name.to_string(),
            state: job.phase.as_str().to_owned(),
            inactive_status: self.inactive_status(name, job).to_owned(),
            num_lost_ranks: saturating_u32(num_lost_ranks),
            reason,
            history: job.history.0,
            generation: job.generation.0,
            step: progress.applied_steps(job),
            total_steps: latest.total_steps,
            world_size: job
                .world
                .as_ref()
                .map_or(0, |world| saturating_u32(world.ranks.len())),
            workers_min: job.spec.workers.min,
            workers_max: job.spec.workers.max,
            submitted_ms: self.state.wall_clock.past_wall_ms(job.submitted_ms),
            loss: latest.loss,
            num_shards: job.spec.num_shards,
            identity: job.spec.work.identity.clone(),
            ranks: self.rank_views(name, job, progress.applied_steps(job)),
            manifests: job.manifests.iter().map(Into::into).collect(),
            ledger: job.ledger.iter().map(ledger_view).collect(),
            outcome,
            // A program that manages its own state reports no steps, so its time cannot be broken
            // down.
            rank_time: (!job.spec.is_script()).then(|| self.rank_time(name, job, progress).into()),
            distrusted: excluded_worker_views(job),
            standbys: self.standby_views(name, job),
            arrangement: self.arrangement(name, job).cloned(),
            owner: job.spec.owner.clone(),
            queue: Some(self.queue_view(name, job)),
            demand: self.demand_view(name),
            image: (job.spec.table().get(keys::program::IMAGE))
                .map_or_else(String::new, str::to_owned),
            gpu_use: job_gpu_use(self.leader, name, job, self.now),
            last_checkpoint: progress.checkpoints.last_checkpoint(job),
            spikes: progress.spikes.0.clone(),
            source: revision_view::source(job),
            revisions: revision_view::views(job, progress.applied_steps(job)),
            untrained_changes: revision_view::untrained_changes(job, progress.applied_steps(job)),
            checkpoint_folder: (job.spec.checkpoint.folder.as_ref())
                .map_or_else(String::new, |folder| folder.display().to_string()),
            is_storing_outputs: job.is_storing_outputs(),
            discarded_generation: job.outputs.discarded_generation.0,
            outputs: self.replicated.current_outputs(job),
            program_folders: self.replicated.program_folders(job),
            temporary_holders: self.replicated.temporary_holders(job),
            num_events: progress.num_events,
            num_output_lines: progress.num_output_lines,
            checkpoint_failure: progress.checkpoints.failure_view(job, self.now.wall_ms),
            step_us: tracker.map_or(0, |tracker| tracker.observed.speed.step_us),
            mean_step_us: tracker.map_or(0, |tracker| tracker.timings.mean_step_us()),
            scale_limit: job.spec.max_ranks(),
            removal_round: progress.removal_round,
            settings: BTreeMap::new(),
        }
    }

    /// Returns the time since a log timestamp.
    #[must_use]
    pub fn age_ms(&self, stamp_ms: u64) -> u64 {
        self.clock.stamp_ms(self.now).saturating_sub(stamp_ms)
    }

    /// Returns how a job's ranks have spent their time so far.
    fn rank_time(&self, name: &JobName, job: &Job, progress: &JobProgress) -> RankTime {
        let now_s = ms_to_seconds(self.clock.wall_ms(&self.state.wall_clock, self.now));
        let tracker = self.leader.current_tracker(name, job);
        let closed_ms = tracker.and_then(|tracker| tracker.observed.closing_since_ms);
        let elapsed_ms = closed_ms.map(|since| self.now.monotonic_ms.saturating_sub(since));
        progress.goodput.rank_time(LiveStatus {
            now_s,
            min_ranks: job.spec.workers.min,
            closed_s: elapsed_ms.map(|ms| now_s - ms_to_seconds(ms)),
        })
    }

    /// Returns the parallel layout of a job whose model is partitioned.
    fn arrangement(&self, name: &JobName, job: &Job) -> Option<&v1::Arrangement> {
        self.leader.current_tracker(name, job)?.arrangement.as_ref()
    }

    fn standby_views(&self, name: &JobName, job: &Job) -> Vec<v1::StandbyView> {
        let tracker = self.leader.current_tracker(name, job);
        let standbys = job.standbys.iter().map(|(process, location)| {
            let following = tracker.and_then(|tracker| tracker.standby_progress.get(process));
            let following = following.cloned().unwrap_or_default();
            v1::StandbyView {
                process: process.0,
                worker: location.worker.to_string(),
                pid: tracker
                    .and_then(|tracker| tracker.pids.get(process))
                    .copied()
                    .unwrap_or_default(),
                state: tracker
                    .map_or("assigned", |tracker| tracker.standby_state_name(*process))
                    .to_owned(),
                reason: describe_unreachable(job, &following),
                bytes_taken: following.bytes_taken,
                bytes_total: following.bytes_total,
                device: location.device.to_string(),
            }
        });
        standbys.collect()
    }

    fn rank_views(&self, name: &JobName, job: &Job, step: u64) -> Vec<v1::RankView> {
        let tracker = self.leader.current_tracker(name, job);
        let timing = |process| {
            let timing = tracker.and_then(|tracker| tracker.observed.speed.timings.get(&process));
            timing.copied().unwrap_or_default()
        };
        let busy = |process| {
            let tracker = tracker?;
            let now = (step, tracker.observed.speed.step_us, self.now.monotonic_ms);
            stall::describe_activity(&tracker.busy_reports, process, now)
                .map(|(activity, _)| activity)
        };
        let placements = job.world.iter().flat_map(|world| &world.ranks);
        // Each entry of `fields` is the workload of one rank.
        let workload = |rank: u32| self.arrangement(name, job)?.fields.get(rank as usize);
        let share = |rank| workload(rank).map_or(1.0, |workload| workload.share);
        let link_usage = tracker.iter().flat_map(|it| it.link_usage.values());
        let slow_links = crate::slow_links::find(link_usage);
        let straggler = |rank: u32, process| {
            let slow_link = slow_links.get(&rank).copied();
            slow_link.or_else(|| tracker?.timings.straggler(process))
        };
        (0u32..)
            .zip(placements)
            .map(|(rank, placement)| v1::RankView {
                slow_in: straggler(rank, placement.process)
                    .map(|slow| slow.activity.as_str().to_owned())
                    .unwrap_or_default(),
                slow_percent: straggler(rank, placement.process).map_or(0, |slow| slow.percent),
                shard_us: (f64::from(timing(placement.process).computing_us) * share(rank)) as u32,
                update_us: timing(placement.process).updating_us,
                awaited_us: timing(placement.process).reducing_us,
                busy: busy(placement.process).unwrap_or_default(),
                rank,
                worker: placement.location.worker.to_string(),
                pid: tracker
                    .and_then(|tracker| tracker.pids.get(&placement.process))
                    .copied()
                    .unwrap_or_default(),
                state: tracker
                    .map_or("assigned", |tracker| {
                        tracker.rank_state_name(RankId(rank), placement.process)
                    })
                    .to_owned(),
                shards_start: workload(rank)
                    .map_or(placement.shards.start, |workload| workload.shards_start),
                shards_end: workload(rank)
                    .map_or(placement.shards.end, |workload| workload.shards_end),
                device: placement.location.device.to_string(),
                group: None,
            })
            .map(|view| with_group(view, job, tracker))
            .collect()
    }
}

fn excluded_worker_views(job: &Job) -> Vec<v1::DistrustedView> {
    let view = |(worker, reason): (&WorkerName, &String)| v1::DistrustedView {
        worker: worker.to_string(),
        reason: reason.clone(),
    };
    job.excluded_workers.iter().map(view).collect()
}

/// Describes the workers that a standby cannot reach. Returns an empty string if all workers are
/// reachable.
fn describe_unreachable(job: &Job, following: &v1::Following) -> String {
    let placements = job.world.iter().flat_map(|world| &world.ranks);
    let ranks = placements.map(|rank| (rank.process, &rank.location.worker));
    let standbys = job.standbys.iter();
    let standbys = standbys.map(|(process, location)| (*process, &location.worker));
    let workers: BTreeMap<ProcessId, &WorkerName> = ranks.chain(standbys).collect();
    let unreachable_peers = following.unreachable_peers.iter().filter_map(|peer| {
        let worker = workers.get(&ProcessId(peer.process))?;
        Some(format!("cannot reach {worker}: {}", peer.reason))
    });
    unreachable_peers.collect::<Vec<_>>().join("; ")
}

fn ledger_view(entry: &LedgerEntry) -> v1::LedgerView {
    v1::LedgerView {
        history: entry.history.0,
        generation: entry.generation.0,
        first_step: entry.first_step.0,
        world_size: saturating_u32(entry.ranks.len()),
        reason: mask_reason(&entry.reason),
        stamp_ms: entry.stamp_ms,
    }
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
