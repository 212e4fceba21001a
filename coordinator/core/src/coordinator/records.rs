//! How the leader's observations of ranks, and the ranks' own records, become events of the jobs'
//! streams: through the log, so that every replica has the same events in the same places.
//!
//! One batch of observations is proposed at a time. That keeps their order, also where a batch is
//! dropped and proposed again. Observations that come meanwhile go into the next batch.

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
    /// Proposes the next batch of observations, unless one is still on its way through the log.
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

    /// The jobs whose streams still lack events, other than of steps, that were observed before the
    /// present decision.
    pub(super) fn jobs_with_pending_events(&self) -> BTreeSet<JobName> {
        let jobs = self.observations.jobs(false).into_iter();
        jobs.filter_map(|job| JobName::new(job).ok()).collect()
    }

    /// Whether any observation of a job is not in the log yet, steps included. After the job's end,
    /// or in another history, it would never become an event.
    pub(super) fn has_pending_observations(&self, job: &JobName) -> bool {
        self.observations.jobs(true).contains(job.as_str())
    }

    /// Records that a process is a rank now.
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

    /// Records which processes are the ranks of a new world, of those that run already because the
    /// world heals another one.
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

    /// Records the loss of those ranks of a job's world that are missing from the `next` one, which
    /// is about to be made, and whose loss no event has told of. Once the next world is made, an
    /// exit of their processes makes no event any more.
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
                && !progress.is_some_and(|progress| progress.has_told_loss(*rank))
        });
        let missing: Vec<_> = missing
            .map(|(rank, placement)| {
                let how = seen.gone.get(&RankId(rank)).cloned();
                let how = how.unwrap_or_else(|| "nothing is heard of it any more".to_owned());
                let key = rank_key(job, &last, rank, placement.process);
                (key, placement.seat.worker.to_string(), how)
            })
            .collect();
        for (key, worker, how) in missing {
            self.observe_loss(key, worker, how);
        }
    }

    /// Applies an entry of observations: those that belong to the present state of their job become
    /// events.
    pub(super) fn apply_records(
        &mut self,
        records: v1::Records,
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        self.state.pass(records.stamp_ms);
        if let Some(proposal) = request {
            self.observations.applied(proposal);
            // Decisions that waited for these observations may be made now.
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

    /// Whether an observation of a rank belongs to the state that its job has at this entry of the
    /// log.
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

    /// Takes a record of rank 0. A record that the stream has already, or that is of an earlier
    /// history, is acknowledged at once, since its rank keeps it until then.
    pub(super) fn take_record(&mut self, mut record: v1::StepRecord, outputs: &mut Vec<Output>) {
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
        // The times that the ranks measured are for the leader alone, and no part of the log.
        if let Some(v1::step_record::Record::Applied(applied)) = &mut record.record {
            applied.paces.clear();
        }
        self.observations.push(Seen::Record(record));
    }

    fn apply_record(&mut self, record: &v1::StepRecord, outputs: &mut Vec<Output>) {
        if let Some((_, event)) = self.event_of(record) {
            self.publish(event, outputs);
        }
        // Only the leader has streams to the workers, over which acknowledgements go.
        if self.is_leader {
            outputs.extend(ack_of(record).map(Output::Ack));
        }
    }

    /// The event that a record makes, with its job; `None` where the record is not of the job's
    /// present history.
    fn event_of(&self, record: &v1::StepRecord) -> Option<(JobName, Event)> {
        let key = record.key.as_ref()?;
        let name = convert::job_name(&key.job).ok()?;
        let job = self.state.jobs.get(&name)?;
        // Steps that an older world made in the same history count.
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
