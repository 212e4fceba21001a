//! A job's progress as derived from its events, and the state needed to detect duplicate events.
//! All of it is derived from the Raft log, so it is identical on every replica.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::state::Job;
use muster_proto::event::{Event, EventKind};
use muster_proto::v1;

use crate::checkpoint_health::CheckpointHealth;
use crate::goodput::Goodput;
use crate::spikes::RecentSpikes;

/// The progress of a job since it was last submitted.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobProgress {
    pub(crate) submitted_s: f64,
    /// The number of steps run, including those discarded by a rollback.
    pub(crate) steps_run: u64,
    pub(crate) goodput: Goodput,
    /// The steps that skipped the parameter update, excluding those discarded by a rollback.
    skipped: BTreeSet<u64>,
    pub(crate) spikes: RecentSpikes,
    /// The history and step of the latest step event. Step events up to this point are duplicates.
    history: u64,
    step: u64,
    loss: f64,
    total_steps: u64,
    /// The history and step of the latest evaluation.
    evaluated: (u64, u64),
    /// The `(rank, pid)` pairs that have a rank event in this history.
    ranks: BTreeSet<(u32, u32)>,
    /// The ranks of the latest world that have a `Lost` event.
    lost: BTreeSet<u32>,
    /// Those of them that have left because their workers were shut down.
    pub(crate) stopped: BTreeSet<u32>,
    /// The reason in the latest world's partition event. Empty until that event is published.
    partition: String,
    /// The latest applied step of each generation, according to its records.
    pub(crate) last_step_by_generation: BTreeMap<u64, u64>,
    /// For each generation, the published hash of the ledger (the job's record of its worlds).
    pub(crate) ledger_hashes: BTreeMap<u64, String>,
    /// The manifest hash of every committed checkpoint, by history and step.
    pub(crate) manifest_hashes: BTreeMap<(u64, u64), String>,
    pub(crate) checkpoints: CheckpointHealth,
    /// The number of lines that the ranks are known to have printed, in all submissions.
    pub(crate) num_output_lines: u64,
    /// The number of events in the job's stream. `num_bytes` is their total size.
    pub(crate) num_events: u64,
    pub(crate) num_bytes: u64,
    /// The stream position of the latest submission's event.
    pub(crate) first_event: u64,
    /// The removal round in which the job was created; see [`crate::JobKey`].
    pub(crate) removal_round: u64,
}

/// The latest step for which an event has been published.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LatestStep {
    pub(crate) step: u64,
    pub(crate) total_steps: u64,
    pub(crate) loss: f64,
}

impl JobProgress {
    /// Returns the progress of a job that is created in the given removal round.
    pub(crate) fn in_round(removal_round: u64) -> Self {
        Self {
            removal_round,
            ..Self::default()
        }
    }

    pub(crate) fn latest_step(&self) -> LatestStep {
        LatestStep {
            step: self.step,
            total_steps: self.total_steps,
            loss: self.loss,
        }
    }

    /// Like [`Self::latest_step`], without the steps that the job has discarded since, for example
    /// by starting over.
    pub(crate) fn latest_kept_step(&self, job: &Job) -> LatestStep {
        let mut latest = self.latest_step();
        let committed = job.committed_step().0;
        if self.history < job.history.0 && committed < latest.step {
            latest.step = committed;
            latest.loss = f64::NAN;
        }
        if latest.step == 0 && self.steps_run == 0 {
            latest.total_steps = 0;
        }
        latest
    }

    /// Returns the number of steps that a job is known to have applied.
    pub(crate) fn applied_steps(&self, job: &Job) -> u64 {
        match job.outcome() {
            Some(outcome) => outcome.step.0,
            None => self.latest_kept_step(job).step.max(job.committed_step().0),
        }
    }

    /// Returns the seconds elapsed since the submission.
    pub(crate) fn wall_s(&self, now_s: f64) -> f64 {
        (now_s - self.submitted_s).max(0.0)
    }

    /// Returns how many of the first `step` steps skipped the parameter update.
    pub(crate) fn num_skipped(&self, step: u64) -> u64 {
        self.skipped.range(..=step).count() as u64
    }

    /// Whether a `Lost` event was published for this rank of the latest world.
    pub(crate) fn has_published_loss(&self, rank: u32) -> bool {
        self.lost.contains(&rank)
    }

    /// Whether a rank has been published in this history, but never with this process ID.
    pub(crate) fn has_other_process(&self, rank: u32, pid: u32) -> bool {
        // A worker that connects while it starts a rank reports the ID 0.
        let mut published = self.ranks.range((rank, 1)..=(rank, u32::MAX));
        published.next().is_some() && !self.ranks.contains(&(rank, pid))
    }

    /// Updates the progress with an event from the job's stream.
    pub(crate) fn record(&mut self, event: &Event) {
        self.num_events += 1;
        self.goodput.record(event);
        self.checkpoints.record(event);
        if let EventKind::Generation {
            generation,
            ledger_hash,
            ..
        } = &event.what
        {
            self.lost.clear();
            self.stopped.clear();
            self.partition.clear();
            self.ledger_hashes.insert(*generation, ledger_hash.clone());
        }
        match &event.what {
            EventKind::Submitted { .. } => {
                *self = JobProgress {
                    submitted_s: event.time,
                    steps_run: 0,
                    first_event: self.num_events - 1,
                    ranks: BTreeSet::new(),
                    ..std::mem::take(self)
                };
            }
            // Only a new history discards steps. Within a history, each world continues from the
            // previous world, whose step records may still arrive.
            EventKind::Generation { from_step, .. } if event.history != self.history => {
                self.skipped.split_off(&(from_step + 1));
                self.spikes.discard_after(*from_step);
                self.ranks.clear();
                self.history = event.history;
                if *from_step < self.step {
                    self.loss = f64::NAN;
                }
                self.step = *from_step;
            }
            EventKind::Step {
                step,
                loss,
                total_steps,
                generation,
                skipped,
                ..
            } => {
                self.steps_run += 1;
                if skipped.is_some() {
                    self.skipped.insert(*step);
                }
                self.last_step_by_generation.insert(*generation, *step);
                self.history = event.history;
                self.step = *step;
                self.loss = *loss;
                self.total_steps = *total_steps;
            }
            EventKind::Spike {
                step,
                reason,
                skipped,
                ..
            } => self.spikes.push(v1::SpikeView {
                step: *step,
                reason: reason.clone(),
                skipped: *skipped,
            }),
            EventKind::Evaluated { step, .. } => self.evaluated = (event.history, *step),
            EventKind::Rank { rank, pid, .. } => {
                self.ranks.insert((*rank, *pid));
            }
            EventKind::Partition { reason, .. } => self.partition.clone_from(reason),
            EventKind::Lost { rank, planned, .. } => {
                self.lost.insert(*rank);
                if *planned {
                    self.stopped.insert(*rank);
                    self.goodput.record_stop(self.stopped.len(), event.time);
                }
            }
            EventKind::Checkpoint {
                step,
                manifest_hash,
                ..
            } => {
                self.manifest_hashes
                    .insert((event.history, *step), manifest_hash.clone());
            }
            _ => {}
        }
    }

    /// Whether the job's stream already contains this event, or enough of its kind.
    pub(crate) fn has_published(&self, event: &Event) -> bool {
        match &event.what {
            EventKind::Step { step, .. } => (event.history, *step) <= (self.history, self.step),
            EventKind::Evaluated { step, .. } => (event.history, *step) <= self.evaluated,
            EventKind::Spike { step, .. } => !self.spikes.admits(*step),
            EventKind::Rank { rank, pid, .. } => self.ranks.contains(&(*rank, *pid)),
            // Until the next world is created, workers report a lost rank again to each new leader.
            EventKind::Lost { rank, .. } => self.has_published_loss(*rank),
            EventKind::Partition { reason, .. } => self.partition == *reason,
            _ => false,
        }
    }

    /// Converts the progress to its snapshot message.
    pub(crate) fn to_proto(&self) -> v1::JobProgress {
        let ranks = self.ranks.iter();
        let committed = self.manifest_hashes.iter();
        v1::JobProgress {
            submitted_s: self.submitted_s,
            steps_run: self.steps_run,
            skipped: self.skipped.iter().copied().collect(),
            spikes: self.spikes.0.clone(),
            history: self.history,
            step: self.step,
            loss: self.loss,
            total_steps: self.total_steps,
            evaluated_history: self.evaluated.0,
            evaluated_step: self.evaluated.1,
            ranks: ranks
                .map(|(rank, pid)| v1::PublishedRank {
                    rank: *rank,
                    pid: *pid,
                })
                .collect(),
            partition: self.partition.clone(),
            lost: self.lost.iter().copied().collect(),
            stopped: self.stopped.iter().copied().collect(),
            reached: self.last_step_by_generation.clone(),
            worlds: self.ledger_hashes.clone(),
            committed: committed
                .map(|((history, step), hash)| v1::CommittedCheckpoint {
                    history: *history,
                    step: *step,
                    manifest_hash: hash.clone(),
                })
                .collect(),
            commit_times: self.checkpoints.commit_times.clone(),
            checkpoint_failure: self.checkpoints.failure.clone(),
            num_output_lines: self.num_output_lines,
            num_events: self.num_events,
            num_bytes: self.num_bytes,
            first_event: self.first_event,
            removal_round: self.removal_round,
            goodput: Some(self.goodput.to_proto()),
        }
    }

    /// Restores the progress from its snapshot message.
    pub(crate) fn from_proto(progress: v1::JobProgress) -> Self {
        let ranks = progress.ranks.into_iter();
        let committed = progress.committed.into_iter();
        Self {
            submitted_s: progress.submitted_s,
            steps_run: progress.steps_run,
            goodput: Goodput::from_proto(progress.goodput.unwrap_or_default()),
            skipped: progress.skipped.into_iter().collect(),
            spikes: RecentSpikes(progress.spikes),
            history: progress.history,
            step: progress.step,
            loss: progress.loss,
            total_steps: progress.total_steps,
            evaluated: (progress.evaluated_history, progress.evaluated_step),
            ranks: ranks.map(|rank| (rank.rank, rank.pid)).collect(),
            partition: progress.partition,
            lost: progress.lost.into_iter().collect(),
            stopped: progress.stopped.into_iter().collect(),
            last_step_by_generation: progress.reached,
            ledger_hashes: progress.worlds,
            manifest_hashes: committed
                .map(|checkpoint| {
                    (
                        (checkpoint.history, checkpoint.step),
                        checkpoint.manifest_hash,
                    )
                })
                .collect(),
            checkpoints: CheckpointHealth {
                commit_times: progress.commit_times,
                failure: progress.checkpoint_failure,
            },
            num_output_lines: progress.num_output_lines,
            num_events: progress.num_events,
            num_bytes: progress.num_bytes,
            first_event: progress.first_event,
            removal_round: progress.removal_round,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rank_that_was_published_before_it_had_a_process_id_has_not_started_twice() {
        let mut progress = JobProgress::default();
        progress.ranks.insert((44, 0));
        assert!(!progress.has_other_process(44, 700));
        progress.ranks.insert((44, 700));
        assert!(!progress.has_other_process(44, 700));
        assert!(progress.has_other_process(44, 701));
    }
}
