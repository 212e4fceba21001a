//! Turns the leader's observations and the ranks' step records into job events. Both go through the
//! log, so that every replica publishes the same events at the same positions.
//!
//! Only one batch of observations is in flight at a time. This preserves their order even if a
//! batch is dropped and proposed again. Observations that arrive in the meantime join the next
//! batch.

use std::collections::BTreeSet;

use muster_cluster::ids::{JobName, RankId};
use muster_cluster::state::World;
use muster_proto::convert::LogEntry;
use muster_proto::event::{Event, What};
use muster_proto::{convert, v1};
use v1::observation::What as Seen;

use super::reconciler::rank_key;
use super::{Coordinator, Output, seconds};

impl Coordinator {
    /// Proposes the next batch of observations, unless a batch is still in flight.
    pub(super) fn propose_observations(&mut self, outputs: &mut Vec<Output>) {
        if self.observations.proposed.is_none() && !self.observations.waiting.is_empty() {
            let batch = self.observations.batch();
            let proposal = self.next_proposal();
            self.observations.proposed = Some((proposal, batch.clone()));
            let records = v1::Records {
                stamp_ms: self.now.wall_ms,
                observed: batch,
            };
            self.propose_entry(proposal, LogEntry::Records(records), outputs);
        }
    }

    /// Returns the jobs with observed but unpublished events, ignoring step records.
    pub(super) fn jobs_with_pending_events(&self) -> BTreeSet<JobName> {
        let jobs = self.observations.jobs(false).into_iter();
        jobs.filter_map(|job| JobName::new(job).ok()).collect()
    }

    /// Whether a job has any observation that is not in the log yet, including step records. Such
    /// an observation would be lost if the job ended or started a new history first.
    pub(super) fn has_pending_observations(&self, job: &JobName) -> bool {
        self.observations.jobs(true).contains(job.as_str())
    }

    /// Records that a process has become a rank.
    pub(super) fn observe_rank(&mut self, key: v1::RankKey, worker: String, pid: u32) {
        let runs = v1::RankRuns {
            time: seconds(self.now),
            key: Some(key),
            worker,
            pid,
        };
        self.observations.push(Seen::Runs(runs));
    }

    pub(super) fn observe_loss(&mut self, key: v1::RankKey, worker: String, reason: String) {
        let lost = v1::RankLost {
            time: seconds(self.now),
            key: Some(key),
            worker,
            reason,
        };
        self.observations.push(Seen::Lost(lost));
    }

    pub(super) fn observe_arrangement(&mut self, key: v1::RankKey, arrangement: v1::Arrangement) {
        self.observations.push(Seen::Arranged(v1::WorldArranged {
            time: seconds(self.now),
            key: Some(key),
            arrangement: Some(arrangement),
        }));
    }

    pub(super) fn observe_unwritten(
        &mut self,
        key: v1::RankKey,
        worker: String,
        unwritten: v1::CheckpointUnwritten,
    ) {
        let unwritten = v1::FilesUnwritten {
            time: seconds(self.now),
            key: Some(key),
            worker,
            step: unwritten.step,
            reason: unwritten.reason,
            out_of_space: unwritten.out_of_space,
        };
        self.observations.push(Seen::Unwritten(unwritten));
    }

    /// Records the ranks of a new world whose processes are already running, which happens when it
    /// recovers from the previous world.
    pub(super) fn observe_ranks(&mut self, job: &JobName, world: &World) {
        let pids = self.worlds.get(job).map(|watch| watch.pids.clone());
        let pids = pids.unwrap_or_default();
        for (rank, placement) in (0u32..).zip(&world.ranks) {
            if let Some(pid) = pids.get(&placement.process) {
                let key = rank_key(job, world, rank, placement.process);
                self.observe_rank(key, placement.seat.worker.to_string(), *pid);
            }
        }
    }

    /// Records a loss for each current rank that is missing from the `next` world and has no loss
    /// event yet. This must happen before `next` starts, because a later exit of such a process
    /// produces no event.
    pub(super) fn observe_missing_ranks(&mut self, job: &JobName, next: &World) {
        let world = self.state.jobs.get(job).and_then(|job| job.world.clone());
        let seen = self.worlds.get(job).map(|world| &world.watch);
        let (Some(last), Some(seen)) = (world, seen) else {
            return;
        };
        let progress = self.progress_of(job);
        if seen.generation != last.generation || self.jobs_with_pending_events().contains(job) {
            return;
        }
        let ranks = (0u32..).zip(&last.ranks);
        let missing = ranks.filter(|(rank, placement)| {
            !next.has(placement.process)
                && !seen.closed.contains_key(&RankId(*rank))
                && !progress.is_some_and(|progress| progress.has_published_loss(*rank))
        });
        let missing: Vec<_> = missing
            .map(|(rank, placement)| {
                let how = seen.gone.get(&RankId(rank)).cloned();
                let how = how.unwrap_or_else(|| "it stopped responding".to_owned());
                let key = rank_key(job, &last, rank, placement.process);
                (key, placement.seat.worker.to_string(), how)
            })
            .collect();
        for (key, worker, how) in missing {
            self.observe_loss(key, worker, how);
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
        self.state.pass(records.stamp_ms);
        if let Some(proposal) = request {
            self.observations.applied(proposal);
            // Decisions that were waiting for these observations can proceed.
            let is_step = |one: &v1::Observation| matches!(one.what, Some(Seen::Record(_)));
            self.is_changed |= !records.observed.iter().all(is_step) || self.is_deferred;
        }
        for observation in records.observed {
            let Some(what) = observation.what else {
                continue;
            };
            if let Seen::Record(record) = what {
                self.apply_record(&record, outputs);
                continue;
            }
            let event_parts = match what {
                Seen::Record(_) => None,
                Seen::Runs(v1::RankRuns {
                    key,
                    time,
                    worker,
                    pid,
                }) => key.map(|key| {
                    let (rank, generation) = (key.rank, key.generation);
                    let what = What::Rank {
                        rank,
                        worker,
                        pid,
                        generation,
                    };
                    (key, time, what)
                }),
                Seen::Lost(v1::RankLost {
                    key,
                    time,
                    worker,
                    reason,
                }) => key.map(|key| {
                    let rank = key.rank;
                    let what = What::Lost {
                        rank,
                        worker,
                        reason,
                    };
                    (key, time, what)
                }),
                Seen::Arranged(v1::WorldArranged {
                    key,
                    time,
                    arrangement,
                }) => key.zip(arrangement).map(|(key, arrangement)| {
                    let what = What::Partition {
                        generation: key.generation,
                        name: arrangement.name,
                        reason: arrangement.reason,
                        step_ms: arrangement.step_ms,
                        need_bytes: arrangement
                            .fields
                            .iter()
                            .map(|field| field.need_bytes)
                            .collect(),
                    };
                    (key, time, what)
                }),
                Seen::Unwritten(v1::FilesUnwritten {
                    key,
                    time,
                    worker,
                    step,
                    reason,
                    out_of_space,
                }) => key.map(|key| {
                    let rank = key.rank;
                    let what = What::Unwritten {
                        step,
                        rank,
                        worker,
                        reason,
                        out_of_space,
                    };
                    (key, time, what)
                }),
            };
            if let Some((key, time, what)) = event_parts
                && self.is_current(&key, &what)
            {
                let event = event(&key, time, what);
                self.publish(event, outputs);
            }
        }
    }

    /// Whether an observation of a rank matches its job's state at this log entry.
    fn is_current(&self, key: &v1::RankKey, what: &What) -> bool {
        let job = convert::job_name(&key.job).ok();
        let job = job.and_then(|name| self.state.jobs.get(&name));
        job.is_some_and(|job| {
            let is_newest = job.generation.0 == key.generation;
            job.history.0 == key.history
                && job.has_world()
                && (is_newest || !matches!(what, What::Lost { .. } | What::Partition { .. }))
        })
    }

    /// Handles a record from rank 0. A record that is already published or belongs to an earlier
    /// history is acknowledged immediately, because the rank keeps each record until it is
    /// acknowledged.
    pub(super) fn handle_record(&mut self, mut record: v1::StepRecord, outputs: &mut Vec<Output>) {
        let Some((job, event)) = self.event_of(&record) else {
            outputs.extend(ack_of(&record).map(Output::Ack));
            return;
        };
        if let (Some(key), Some(of)) = (record.key.clone(), &record.record) {
            self.watch(&job);
            self.observe_record(&job, &key, of);
        }
        if self
            .progress_of(&job)
            .is_some_and(|progress| progress.has_published(&event))
        {
            outputs.extend(ack_of(&record).map(Output::Ack));
            return;
        }
        // Per-rank timings are used only by the leader and are not stored in the log.
        if let Some(v1::step_record::Record::Applied(applied)) = &mut record.record {
            applied.paces.clear();
        }
        self.observations.push(Seen::Record(record));
    }

    fn apply_record(&mut self, record: &v1::StepRecord, outputs: &mut Vec<Output>) {
        if let Some((_, event)) = self.event_of(record) {
            self.publish(event, outputs);
        }
        // Acknowledgements go over the worker streams, which only the leader has.
        if self.is_leader {
            outputs.extend(ack_of(record).map(Output::Ack));
        }
    }

    /// Converts a record to an event and returns it with its job. Returns `None` if the record does
    /// not belong to the job's current history.
    fn event_of(&self, record: &v1::StepRecord) -> Option<(JobName, Event)> {
        let key = record.key.as_ref()?;
        let name = convert::job_name(&key.job).ok()?;
        let job = self.state.jobs.get(&name)?;
        // Steps run by an earlier world of the same history still count.
        let is_current =
            job.history.0 == key.history && job.generation.0 >= key.generation && job.has_world();
        if !is_current {
            return None;
        }
        let what = match record.record.clone()? {
            v1::step_record::Record::Applied(applied) => step_event(key, applied),
            v1::step_record::Record::Evaluated(evaluated) => What::Evaluated {
                step: evaluated.step,
                metrics: evaluated.metrics.into_iter().collect(),
            },
        };
        Some((name, event(key, record.time, what)))
    }
}

fn ack_of(record: &v1::StepRecord) -> Option<v1::RecordAck> {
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
    })
}

fn event(key: &v1::RankKey, time: f64, what: What) -> Event {
    Event {
        time,
        job: key.job.clone(),
        history: key.history,
        what,
    }
}

fn step_event(key: &v1::RankKey, applied: v1::StepApplied) -> What {
    What::Step {
        step: applied.step,
        loss: applied.loss,
        metrics: applied.metrics.into_iter().collect(),
        samples_per_s: applied.samples_per_s,
        learning_rate: applied.learning_rate,
        grad_norm: applied.grad_norm,
        generation: key.generation,
        total_steps: applied.total_steps,
        wall_ms: applied.wall_ms,
        contribute_ms: applied.contribute_ms,
        reduce_ms: applied.reduce_ms,
        update_ms: applied.update_ms,
        data_ms: applied.data_ms,
        checkpoint_ms: applied.checkpoint_ms,
        evaluate_ms: applied.evaluate_ms,
        skipped: Some(applied.skipped).filter(|why| !why.is_empty()),
    }
}
