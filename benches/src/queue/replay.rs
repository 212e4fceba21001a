//! The simulated cluster that all schedulers share. It advances the jobs, charges the costs, checks
//! the invariants and collects the results. Work is measured in GPU-seconds.

use std::collections::BTreeSet;

use super::assumptions::{CHECKPOINT_INTERVAL_S, INTERVAL_S, RESIZE_S, START_S, SUSPEND_S};
use super::trace::TraceJob;

/// A scheduling policy. Jobs are identified by their index in the trace.
pub(super) trait Scheduler {
    /// Starts, resizes and preempts jobs. `events` are those since the previous call.
    fn schedule(&mut self, cluster: &mut Cluster<'_>, events: &[Event]) -> Result<(), String>;
}

/// A change to a job that the scheduler did not make itself.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Submitted(usize),
    Completed(usize),
    /// The job has written the checkpoint of a suspension, and is waiting again.
    Suspended(usize),
}

/// The totals of one replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    /// The time that each job spent in the queue or suspended.
    pub(super) waits_s: Vec<u64>,
    /// The time from each job's submission to its completion.
    pub(super) completions_s: Vec<u64>,
    /// The GPU-seconds in the intervals in which the scheduler left a job waiting.
    pub(super) contended_capacity: u64,
    /// The work computed in those intervals, including work that was lost later.
    pub(super) contended_work: u64,
    /// The work that was computed twice, because a job restarted from an earlier point.
    pub(super) lost_work: u64,
    pub(super) num_resizes: u64,
    /// The number of suspensions and kills.
    pub(super) num_preemptions: u64,
}

/// The progress of one job.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    pub(super) gpus: Vec<u32>,
    /// The time of the latest start.
    pub(super) started_s: u64,
    /// The work in the latest checkpoint.
    pub(super) saved_work: u64,
    work: u64,
    since_checkpoint_s: u64,
    paused_until_s: u64,
    waiting_since_s: u64,
    is_suspending: bool,
}

/// The GPUs and the jobs at one time.
pub(super) struct Cluster<'a> {
    pub(super) trace: &'a [TraceJob],
    pub(super) now_s: u64,
    pub(super) jobs: Vec<Progress>,
    pub(super) waiting: BTreeSet<usize>,
    /// The jobs that hold GPUs.
    pub(super) running: BTreeSet<usize>,
    pub(super) free: BTreeSet<u32>,
    computed_work: u64,
    totals: Totals,
}

/// Replays a trace until its last job completes.
pub(super) fn replay(
    trace: &[TraceJob],
    num_gpus: u32,
    scheduler: &mut dyn Scheduler,
) -> Result<Totals, String> {
    let mut cluster = Cluster {
        trace,
        now_s: 0,
        jobs: vec![Progress::default(); trace.len()],
        waiting: BTreeSet::new(),
        running: BTreeSet::new(),
        free: (0..num_gpus).collect(),
        computed_work: 0,
        totals: Totals {
            waits_s: vec![0; trace.len()],
            ..Totals::default()
        },
    };
    let mut arrivals = trace.iter().enumerate().peekable();
    let mut events = Vec::new();
    while cluster.totals.completions_s.len() < trace.len() {
        let now_s = cluster.now_s;
        while let Some((index, job)) = arrivals.next_if(|(_, job)| job.submit_s <= now_s) {
            cluster.jobs[index].waiting_since_s = job.submit_s;
            cluster.waiting.insert(index);
            events.push(Event::Submitted(index));
        }
        let result = scheduler.schedule(&mut cluster, &events);
        let result = result.and_then(|()| cluster.check(num_gpus));
        result.map_err(|error| format!("at second {now_s}: {error}"))?;
        events = cluster.advance(num_gpus);
    }
    let needed = trace.iter().map(TraceJob::work).sum::<u64>() + cluster.totals.lost_work;
    if cluster.computed_work != needed {
        let computed = cluster.computed_work;
        return Err(format!(
            "the jobs computed {computed} GPU-seconds, but needed {needed}"
        ));
    }
    Ok(cluster.totals)
}

impl Cluster<'_> {
    /// Returns up to `count` free GPUs. The simulation has no topology, so any will do.
    pub(super) fn pick_free(&self, count: usize) -> Vec<u32> {
        self.free.iter().copied().take(count).collect()
    }

    /// Starts a waiting job from a checkpoint that contains `saved_work`.
    pub(super) fn start(
        &mut self,
        index: usize,
        gpus: Vec<u32>,
        saved_work: u64,
    ) -> Result<(), String> {
        if !self.waiting.remove(&index) || saved_work > self.jobs[index].work {
            return Err(format!("job {index} cannot start from work {saved_work}"));
        }
        self.assign(index, gpus)?;
        self.running.insert(index);
        let job = &mut self.jobs[index];
        self.totals.waits_s[index] += self.now_s - job.waiting_since_s;
        self.totals.lost_work += job.work - saved_work;
        job.work = saved_work;
        job.saved_work = saved_work;
        job.since_checkpoint_s = 0;
        job.started_s = self.now_s;
        job.paused_until_s = self.now_s + START_S;
        Ok(())
    }

    /// Moves a running job to another set of GPUs.
    pub(super) fn resize(&mut self, index: usize, gpus: Vec<u32>) -> Result<(), String> {
        self.assign(index, gpus)?;
        self.pause(index, RESIZE_S);
        self.totals.num_resizes += 1;
        Ok(())
    }

    /// Makes a running job write a checkpoint and then return to the queue.
    pub(super) fn suspend(&mut self, index: usize) {
        self.pause(index, SUSPEND_S);
        let job = &mut self.jobs[index];
        job.is_suspending = true;
        job.waiting_since_s = self.now_s;
        self.totals.num_preemptions += 1;
    }

    /// Returns a running job to the queue at once.
    pub(super) fn kill(&mut self, index: usize) {
        self.release(index);
        self.waiting.insert(index);
        self.jobs[index].waiting_since_s = self.now_s;
        self.totals.num_preemptions += 1;
    }

    fn pause(&mut self, index: usize, duration_s: u64) {
        let job = &mut self.jobs[index];
        job.paused_until_s = job.paused_until_s.max(self.now_s) + duration_s;
    }

    fn assign(&mut self, index: usize, gpus: Vec<u32>) -> Result<(), String> {
        if !(1..=self.trace[index].num_gpus as usize).contains(&gpus.len()) {
            return Err(format!("job {index} got {} GPUs", gpus.len()));
        }
        self.free.extend(self.jobs[index].gpus.drain(..));
        if let Some(gpu) = gpus.iter().find(|gpu| !self.free.remove(gpu)) {
            return Err(format!("job {index} got GPU {gpu}, which is in use"));
        }
        self.jobs[index].gpus = gpus;
        Ok(())
    }

    fn release(&mut self, index: usize) {
        self.free.extend(self.jobs[index].gpus.drain(..));
        self.running.remove(&index);
    }

    fn check(&self, num_gpus: u32) -> Result<(), String> {
        let sizes = self
            .running
            .iter()
            .map(|index| self.jobs[*index].gpus.len());
        let num_counted = sizes.sum::<usize>() + self.free.len();
        if num_counted != num_gpus as usize {
            return Err(format!("{num_counted} of {num_gpus} GPUs are busy or free"));
        }
        match self.waiting.first().filter(|_| self.running.is_empty()) {
            Some(index) => Err(format!("job {index} waits on an idle cluster")),
            None => Ok(()),
        }
    }

    /// Runs the jobs for one interval.
    fn advance(&mut self, num_gpus: u32) -> Vec<Event> {
        let end_s = self.now_s + INTERVAL_S;
        let mut events = Vec::new();
        let mut computed_work = 0;
        for &index in &self.running {
            let job = &mut self.jobs[index];
            let row = &self.trace[index];
            if job.is_suspending {
                if job.paused_until_s <= end_s {
                    job.is_suspending = false;
                    job.saved_work = job.work;
                    events.push(Event::Suspended(index));
                }
                continue;
            }
            let from_s = job.paused_until_s.max(self.now_s);
            let speed = job.gpus.len() as u64;
            let work = (end_s.saturating_sub(from_s) * speed).min(row.work() - job.work);
            let computed_s = work.div_ceil(speed);
            computed_work += work;
            job.work += work;
            job.since_checkpoint_s += computed_s;
            if job.work == row.work() {
                let completion_s = from_s + computed_s - row.submit_s;
                self.totals.completions_s.push(completion_s);
                events.push(Event::Completed(index));
            } else if job.since_checkpoint_s >= CHECKPOINT_INTERVAL_S {
                job.since_checkpoint_s = 0;
                job.saved_work = job.work;
            }
        }
        self.computed_work += computed_work;
        if !self.waiting.is_empty() {
            self.totals.contended_capacity += u64::from(num_gpus) * INTERVAL_S;
            self.totals.contended_work += computed_work;
        }
        for event in &events {
            if let Event::Completed(index) | Event::Suspended(index) = *event {
                self.release(index);
            }
            if let Event::Suspended(index) = *event {
                self.waiting.insert(index);
            }
        }
        self.now_s = end_s;
        events
    }
}
