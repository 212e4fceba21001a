//! Turns the leader's observations into job events. An observation is a fact about a rank, such as
//! its start, its failure or a completed step.
//!
//! Observations go through the Raft log, so that every replica publishes the same events at the
//! same positions. Only one batch of observations is in flight at a time. This preserves their
//! order even if a batch is dropped and proposed again. Observations that arrive in the meantime
//! join the next batch.
//!
//! Each observation carries the generation number of the world that it comes from.

use std::sync::Arc;

use muster_cluster::ids::{JobName, RankId, Step};
use muster_cluster::state::World;
use muster_proto::convert::LogEntry;
use muster_proto::event::{Event, EventKind};
use muster_proto::{convert, v1};
use v1::observation::Kind as ObservationKind;

use super::reconciler::rank_key;
use super::{Coordinator, Output, wall_seconds};
use crate::spikes;

/// The cause of a rank's end.
pub(super) enum Loss {
    /// The rank has left in good order, because its worker was shut down.
    Shutdown,
    Failure(String),
}

impl Loss {
    pub(super) fn reason(&self) -> &str {
        match self {
            Self::Shutdown => "its worker was shut down",
            Self::Failure(reason) => reason,
        }
    }
}

impl Coordinator {
    /// Proposes the next batch of observations, unless a batch is still in flight.
    pub(super) fn propose_observations(&mut self, outputs: &mut Vec<Output>) {
        if self.leader.observations.proposed.is_none() && !self.leader.observations.queue.is_empty()
        {
            let batch = self.leader.observations.take_batch();
            let proposal = self.next_proposal();
            self.leader.observations.proposed = Some((proposal, batch.clone()));
            let records = v1::Records {
                stamp_ms: self.stamp_ms(self.now),
                observed: batch,
            };
            self.propose_entry(proposal, LogEntry::Records(records), outputs);
        }
    }

    /// Whether observations are waiting for the batch in flight to be committed.
    #[must_use]
    pub fn has_queued_observations(&self) -> bool {
        !self.leader.observations.queue.is_empty()
    }

    /// Whether any observation has yet to be committed.
    #[must_use]
    pub fn has_uncommitted_observations(&self) -> bool {
        self.has_queued_observations() || self.leader.observations.proposed.is_some()
    }

    /// Records that a process has become a rank.
    pub(super) fn queue_rank_event(&mut self, key: v1::RankKey, worker: String, pid: u32) {
        let running = v1::RankRunning {
            time: wall_seconds(self.now),
            key: Some(key),
            worker,
            pid,
        };
        self.leader
            .observations
            .push(ObservationKind::Running(running));
    }

    pub(super) fn queue_loss_event(&mut self, key: v1::RankKey, worker: String, loss: &Loss) {
        let lost = v1::RankLost {
            time: wall_seconds(self.now),
            key: Some(key),
            worker,
            reason: loss.reason().to_owned(),
            is_planned: matches!(loss, Loss::Shutdown),
        };
        self.leader.observations.push(ObservationKind::Lost(lost));
    }

    /// Records the parallel layout that the ranks of a partitioned model chose.
    pub(super) fn queue_arrangement_event(
        &mut self,
        key: v1::RankKey,
        arrangement: v1::Arrangement,
    ) {
        self.leader
            .observations
            .push(ObservationKind::Arrangement(v1::ArrangementChosen {
                time: wall_seconds(self.now),
                key: Some(key),
                arrangement: Some(arrangement),
            }));
    }

    pub(super) fn queue_write_failure_event(
        &mut self,
        key: v1::RankKey,
        worker: String,
        write_failure: v1::CheckpointWriteFailed,
    ) {
        let write_failure = v1::CheckpointWriteFailure {
            time: wall_seconds(self.now),
            key: Some(key),
            worker,
            step: write_failure.step,
            reason: write_failure.reason,
            out_of_space: write_failure.out_of_space,
        };
        self.leader
            .observations
            .push(ObservationKind::WriteFailure(write_failure));
    }

    /// Records the ranks of a new world whose processes are already running. This happens when the
    /// new world reuses processes from the previous one.
    pub(super) fn queue_rank_events(&mut self, job: &JobName, world: &World) {
        let pids = self
            .leader
            .worlds
            .get(job)
            .map(|tracker| tracker.pids.clone());
        let pids = pids.unwrap_or_default();
        for (rank, placement) in (0u32..).zip(&world.ranks) {
            if let Some(pid) = pids.get(&placement.process) {
                let key = rank_key(job, world, rank, placement.process);
                self.queue_rank_event(key, placement.location.worker.to_string(), *pid);
            }
        }
    }

    /// Records a `Lost` event for each current rank that is missing from the `next` world, unless
    /// the rank already has one. Call this before `next` starts, because a later exit of such a
    /// process produces no event.
    pub(super) fn queue_missing_rank_events(&mut self, job: &JobName, next: &World) {
        let world = self.state.jobs.get(job).and_then(|job| job.world.clone());
        let observed = self.leader.worlds.get(job).map(|world| &world.observed);
        let (Some(previous), Some(observed)) = (world, observed) else {
            return;
        };
        let progress = self.job_progress(job);
        if observed.generation != previous.generation
            || self.leader.jobs_with_pending_events().contains(job)
        {
            return;
        }
        let ranks = (0u32..).zip(&previous.ranks);
        let missing = ranks.filter(|(rank, placement)| {
            !next.has(placement.process)
                && !observed.close_reports.contains_key(&RankId(*rank))
                && !progress.is_some_and(|progress| progress.has_published_loss(*rank))
        });
        let missing: Vec<_> = missing
            .map(|(rank, placement)| {
                let reason = observed.exits.get(&RankId(rank)).cloned();
                let reason = reason.unwrap_or_else(|| "it stopped responding".to_owned());
                let key = rank_key(job, &previous, rank, placement.process);
                (key, placement.location.worker.to_string(), reason)
            })
            .collect();
        for (key, worker, reason) in missing {
            self.queue_loss_event(key, worker, &Loss::Failure(reason));
        }
    }

    /// Applies a log entry of observations, publishing an event for each one that matches its job's
    /// current state.
    pub(super) fn apply_records(
        &mut self,
        records: v1::Records,
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        self.state.advance_clock(records.stamp_ms);
        if let Some(proposal) = request {
            self.leader.observations.mark_applied(proposal);
            // Decisions that were waiting for these observations can proceed.
            let is_routine = |observation: &v1::Observation| {
                matches!(
                    observation.kind,
                    Some(ObservationKind::Record(_) | ObservationKind::Output(_))
                )
            };
            self.needs_decision |= !records.observed.iter().all(is_routine) || self.is_deferred;
        }
        for observation in records.observed {
            match observation.kind {
                Some(ObservationKind::Record(record)) => self.apply_record(&record, outputs),
                Some(ObservationKind::Output(count)) => self.apply_output_count(count, outputs),
                Some(kind) => {
                    if let Some((key, event)) = observation_event(kind)
                        && self.is_current(&key, &event.what)
                    {
                        self.publish(event, outputs);
                    }
                }
                None => {}
            }
        }
    }

    /// Whether an observation of a rank matches its job's state at this log entry.
    fn is_current(&self, key: &v1::RankKey, payload: &EventKind) -> bool {
        let job = convert::job_name(&key.job).ok();
        let job = job.and_then(|name| self.state.jobs.get(&name));
        job.is_some_and(|job| {
            let is_latest_generation = job.generation.0 == key.generation;
            job.history.0 == key.history
                && job.has_world()
                && (is_latest_generation
                    || !matches!(
                        payload,
                        EventKind::Lost { .. } | EventKind::Partition { .. }
                    ))
        })
    }

    /// Handles a step or evaluation record from rank 0. The rank keeps each record until it is
    /// acknowledged, so duplicates and outdated records are acknowledged immediately.
    pub(super) fn handle_record(&mut self, mut record: v1::StepRecord, outputs: &mut Vec<Output>) {
        let Some((job, event)) = self.record_to_event(&record) else {
            outputs.extend(record_ack(&record).map(Output::Ack));
            return;
        };
        if let (Some(key), Some(body)) = (record.key.clone(), &record.record) {
            self.tracker_mut(&job);
            self.observe_record(&job, &key, body);
        }
        if self
            .job_progress(&job)
            .is_some_and(|progress| progress.has_published(&event))
        {
            outputs.extend(record_ack(&record).map(Output::Ack));
            return;
        }
        // Per-rank timings are used only by the leader and are not stored in the log.
        if let Some(v1::step_record::Record::Applied(applied)) = &mut record.record {
            applied.rank_timings.clear();
        }
        self.leader
            .observations
            .push(ObservationKind::Record(record));
    }

    fn apply_record(&mut self, record: &v1::StepRecord, outputs: &mut Vec<Output>) {
        if let Some((name, event)) = self.record_to_event(record) {
            if let EventKind::Step { step, .. } = event.what
                && let Some(job) = self.state.jobs.get_mut(&name)
                && !job.has_trained()
            {
                Arc::make_mut(job).record_step(Step(step));
            }
            self.publish(event, outputs);
            if let (Some(key), Some(spike)) = (&record.key, spikes::event(record)) {
                self.publish(rank_event(key, record.time, spike), outputs);
            }
        }
        // Acknowledgements go over the worker streams, which only the leader has.
        if self.is_leader {
            outputs.extend(record_ack(record).map(Output::Ack));
        }
    }

    /// Converts a record to an event, and returns the job name and the event. Returns `None` if the
    /// record is not from the job's current history (an ID that increases at each rollback or
    /// resubmission).
    fn record_to_event(&self, record: &v1::StepRecord) -> Option<(JobName, Event)> {
        let key = record.key.as_ref()?;
        let name = convert::job_name(&key.job).ok()?;
        let job = self.state.jobs.get(&name)?;
        // Steps run by an earlier world of the same history still count.
        let is_current =
            job.history.0 == key.history && job.generation.0 >= key.generation && job.has_world();
        if !is_current || self.is_process_of_removed_job(&name, key.process) {
            return None;
        }
        let payload = match record.record.clone()? {
            v1::step_record::Record::Applied(applied) => step_event(key, applied),
            v1::step_record::Record::Evaluated(evaluated) => EventKind::Evaluated {
                step: evaluated.step,
                metrics: evaluated.metrics.into_iter().collect(),
            },
        };
        Some((name, rank_event(key, record.time, payload)))
    }
}

fn record_ack(record: &v1::StepRecord) -> Option<v1::RecordAck> {
    let key = record.key.as_ref()?;
    let (step, evaluated) = match record.record.as_ref()? {
        v1::step_record::Record::Applied(applied) => (applied.step, false),
        v1::step_record::Record::Evaluated(evaluated) => (evaluated.step, true),
    };
    Some(v1::RecordAck {
        job: key.job.clone(),
        history: key.history,
        step,
        evaluated,
        output_line: 0,
    })
}

/// Returns the event for an observation of a rank, with the rank's key. Returns `None` for step
/// records, output counts and incomplete messages.
fn observation_event(kind: ObservationKind) -> Option<(v1::RankKey, Event)> {
    let (key, time, payload) = match kind {
        ObservationKind::Record(_) | ObservationKind::Output(_) => return None,
        ObservationKind::Running(running) => {
            let key = running.key?;
            let payload = EventKind::Rank {
                rank: key.rank,
                worker: running.worker,
                pid: running.pid,
                generation: key.generation,
            };
            (key, running.time, payload)
        }
        ObservationKind::Lost(lost) => {
            let key = lost.key?;
            let payload = EventKind::Lost {
                rank: key.rank,
                worker: lost.worker,
                reason: lost.reason,
                planned: lost.is_planned,
            };
            (key, lost.time, payload)
        }
        ObservationKind::Arrangement(chosen) => {
            let key = chosen.key?;
            let arrangement = chosen.arrangement?;
            let workloads = arrangement.fields.iter();
            let payload = EventKind::Partition {
                generation: key.generation,
                name: arrangement.name,
                reason: arrangement.reason,
                step_ms: arrangement.step_ms,
                need_bytes: workloads.map(|workload| workload.need_bytes).collect(),
            };
            (key, chosen.time, payload)
        }
        ObservationKind::Stalled(stalled) => {
            let payload = EventKind::Stalled {
                step: stalled.step,
                stalled_s: stalled.duration_ms / 1000,
                reason: stalled.reason,
            };
            (stalled.key?, stalled.time, payload)
        }
        ObservationKind::WriteFailure(failure) => {
            let key = failure.key?;
            let payload = EventKind::Unwritten {
                step: failure.step,
                rank: key.rank,
                worker: failure.worker,
                reason: failure.reason,
                out_of_space: failure.out_of_space,
            };
            (key, failure.time, payload)
        }
    };
    let event = rank_event(&key, time, payload);
    Some((key, event))
}

fn rank_event(key: &v1::RankKey, time: f64, payload: EventKind) -> Event {
    Event {
        time,
        job: key.job.clone(),
        history: key.history,
        what: payload,
    }
}

fn step_event(key: &v1::RankKey, applied: v1::StepApplied) -> EventKind {
    EventKind::Step {
        step: applied.step,
        loss: applied.loss,
        metrics: applied.metrics.into_iter().collect(),
        samples_per_s: applied.samples_per_s,
        learning_rate: applied.learning_rate,
        grad_norm: applied.grad_norm,
        grad_digest: Some(applied.grad_digest).filter(|digest| !digest.is_empty()),
        sample_digest: Some(applied.sample_digest).filter(|digest| !digest.is_empty()),
        generation: key.generation,
        total_steps: applied.total_steps,
        wall_ms: applied.wall_ms,
        contribute_ms: applied.contribute_ms,
        reduce_ms: applied.reduce_ms,
        update_ms: applied.update_ms,
        data_ms: applied.data_ms,
        checkpoint_ms: applied.checkpoint_ms,
        evaluate_ms: applied.evaluate_ms,
        skipped: Some(applied.skipped).filter(|reason| !reason.is_empty()),
    }
}
