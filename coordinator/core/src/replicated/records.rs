//! Turns the observations in the log into job events. An observation is a fact about a rank, such
//! as its start, its failure or a completed step. It carries the generation of the rank's world.

use std::sync::Arc;

use muster_cluster::ids::{JobName, Step};
use muster_proto::event::{Event, EventKind};
use muster_proto::{convert, v1};
use v1::observation::Kind as ObservationKind;

use super::Replicated;
use super::job_events::publish;
use crate::io::Output;
use crate::job_key::JobKey;
use crate::spikes;

impl Replicated {
    /// Applies an entry without observations, which only carries a timestamp.
    pub(crate) fn apply_stamp(&mut self, stamp_ms: u64) {
        self.state.advance_clock(stamp_ms);
        self.state.wall_clock.has_regular_stamps = true;
    }

    /// Applies a log entry of observations, publishing an event for each one that matches its job's
    /// current state. Only the leader has the streams for acknowledgements.
    pub(crate) fn apply_records(
        &mut self,
        records: v1::Records,
        is_leader: bool,
        outputs: &mut Vec<Output>,
    ) {
        self.state.advance_clock(records.stamp_ms);
        for observation in records.observed {
            match observation.kind {
                Some(ObservationKind::Record(record)) => {
                    self.apply_record(&record, outputs);
                    if is_leader {
                        outputs.extend(record_ack(&record).map(Output::Ack));
                    }
                }
                Some(ObservationKind::Output(count)) => self.apply_output_count(count, outputs),
                Some(kind) => {
                    if let Some((key, event)) = observation_event(kind)
                        && self.is_current(&key, &event.what)
                    {
                        publish(&mut self.progress, event, outputs);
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

    fn apply_record(&mut self, record: &v1::StepRecord, outputs: &mut Vec<Output>) {
        if let Some((name, event)) = self.record_to_event(record) {
            if let EventKind::Step { step, .. } = event.what
                && let Some(job) = self.state.jobs.get_mut(&name)
                && !job.has_trained()
            {
                Arc::make_mut(job).record_step(Step(step));
            }
            publish(&mut self.progress, event, outputs);
            if let (Some(key), Some(spike)) = (&record.key, spikes::event(record)) {
                let event = rank_event(key, record.time, spike);
                publish(&mut self.progress, event, outputs);
            }
        }
    }

    /// Converts a record to an event, and returns the job name and the event. Returns `None` if the
    /// record is not from the job's current history (an ID that increases at each rollback or
    /// resubmission).
    pub(crate) fn record_to_event(&self, record: &v1::StepRecord) -> Option<(JobName, Event)> {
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

    /// Whether a process belongs to a removed job that had the name of this open job.
    fn is_process_of_removed_job(&self, name: &JobName, process: u64) -> bool {
        self.job_progress(name)
            .is_some_and(|progress| (1..=progress.removal_round).contains(&process))
    }

    /// Counts the lines of a job's output. The lines themselves are kept in files outside the log,
    /// and the count tells a member whether its files lack any.
    fn apply_output_count(&mut self, count: v1::OutputCount, outputs: &mut Vec<Output>) {
        let key = JobKey::parse(&count.job);
        let Some(key) = key.filter(|key| self.job_key(&key.name).as_ref() == Some(key)) else {
            return;
        };
        let num_lines = self.num_output_lines(&key).max(count.num_lines);
        if let Some(progress) = self.progress.get_mut(&key.name) {
            Arc::make_mut(progress).num_output_lines = num_lines;
        } else if let Ok(Some((job, mut progress))) =
            self.archive.remove(&key.name, &self.resolve_job)
        {
            // A job's last lines usually arrive after its end.
            Arc::make_mut(&mut progress).num_output_lines = num_lines;
            self.changes.record(&key.name, &job.spec.owner);
            self.archive.insert(key.name, &job, &progress);
        }
        outputs.push(Output::Printed(count));
    }
}

pub(crate) fn record_ack(record: &v1::StepRecord) -> Option<v1::RecordAck> {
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
