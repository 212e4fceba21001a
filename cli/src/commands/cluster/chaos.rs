//! `muster chaos`: fault injection. Randomly kills or pauses a job's processes, or partitions a
//! worker from the network, so that users can test their own cluster. The command stops at a time
//! or fault limit, and only affects local processes whose role has been verified ([`victims`],
//! [`links`]).

mod links;
mod rng;
mod victims;

use std::cell::Cell;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use muster_client::Client;
use muster_cluster::text::format_count;
use muster_proto::v1;
use muster_runs::notice::warning;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use self::links::Partition;
use self::rng::Rng;
use self::victims::{ProcessKind, Victim, WorkerProcesses};
use crate::arguments::parse_duration;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::job_handle::JobLookup;
use crate::render::output::{eprint_line, print_lines};

/// Inject faults: randomly kill, pause or partition a job's local processes
#[derive(Debug, Args)]
#[command(
    after_help = "This KILLS processes with SIGKILL, without confirmation: the job's ranks and, with \
         --what, their workers and the coordinator. Only this user's processes on this machine \
         are affected. The cluster restarts ranks. A worker or coordinator is restarted only if \
         something on this machine supervises it, such as `muster train` or a service \
         manager.\n\nThe command stops when the job finishes, when --for or --kills is reached, \
         or on Ctrl-C. It then resumes paused processes and restores cut links, unless it is \
         itself killed with SIGKILL. --partition requires permission to trace the processes, \
         which root has. To find the coordinator of a `muster train` run, see the --join \
         argument in `pgrep -af 'muster worker'`.\n\nExamples: muster chaos digits --kill-every \
         2s; muster chaos digits --kill-every 500ms --what rank,worker --kills 10 --seed 7; \
         muster chaos digits --kill-every 5s --pause --for 2m; muster chaos digits --kill-every \
         10s --partition"
)]
pub(crate) struct Chaos {
    /// The job's name
    job: String,
    /// Mean time between faults, such as 500ms, 2s or 1m; intervals are exponentially distributed
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    kill_every: Duration,
    /// Kinds of processes to target
    #[arg(long, value_delimiter = ',', default_value = "rank")]
    what: Vec<ProcessKind>,
    /// Pause each process for up to 3 s (SIGSTOP) instead of killing it
    #[arg(long)]
    pause: bool,
    /// Instead of killing, disconnect a worker and its ranks from the coordinator and all other
    /// ranks for up to 3 s by dropping incoming packets. New connections are cut within a few
    /// milliseconds
    #[arg(long, conflicts_with_all = ["pause", "what"])]
    partition: bool,
    /// Stop after this long [default: 60s, unless --kills is given]
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
    max_duration: Option<Duration>,
    /// Stop after this many faults
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    kills: Option<u32>,
    /// Random seed for the intervals and targets
    #[arg(long, default_value_t = 0)]
    seed: u64,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// The run time if neither --for nor --kills is given.
const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(60);

/// The maximum duration of a pause or partition.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The interval at which new connections are found and cut during a partition.
const CUT_INTERVAL: Duration = Duration::from_millis(10);

/// The reason that fault injection stopped.
enum StopReason {
    JobFinished(String),
    TimeLimitReached,
    Interrupted,
    FaultLimitReached,
}

impl Chaos {
    pub(crate) async fn run(mut self) -> Outcome {
        let (name, client) = self.lookup.connect(&self.job).await?;
        self.job = name;
        let job = client.job(&self.job).await?;
        if job.outcome.is_some() {
            return Err(Failure::bad_input(format!(
                "job {} has already finished ({}); it has no processes to target",
                self.job, job.state
            )));
        }
        self.print_warning();
        let run = RunState {
            start: Instant::now(),
            num_faults: Cell::new(0),
        };
        let result = self.inject_faults(&client, &run).await;
        let (reason, code) = match &result {
            Ok(StopReason::JobFinished(state)) => (format!("the job has finished ({state})"), 0),
            Ok(StopReason::TimeLimitReached) => ("the time limit was reached".to_owned(), 0),
            Ok(StopReason::FaultLimitReached) => ("the fault limit was reached".to_owned(), 0),
            Ok(StopReason::Interrupted) => ("it was interrupted".to_owned(), INTERRUPTED),
            Err(failure) => (failure.text.clone(), 1),
        };
        let seconds = run.start.elapsed().as_secs_f64();
        let num_faults = run.num_faults.get();
        print_lines([if self.json {
            json!({ "event": "ended", "after_s": seconds, "acts": num_faults, "reason": reason })
                .to_string()
        } else {
            let verb = match (self.pause, self.partition) {
                (true, _) => "paused",
                (_, true) => "cut",
                _ => "killed",
            };
            let times = format_count(num_faults.into(), "time");
            format!("{seconds:.1} s: stopping because {reason}; {verb} {times}")
        }]);
        match result {
            Ok(_) => Ok(ExitCode::from(code)),
            Err(failure) => Err(Failure::failed(failure.text)),
        }
    }

    /// Prints a warning that describes the faults to be injected.
    fn print_warning(&self) {
        let names: Vec<&str> = self.what.iter().map(|kind| kind.as_str()).collect();
        let (verb, targets) = match (self.pause, self.partition) {
            (true, _) => ("pausing (SIGSTOP) processes", names.join(", ")),
            (_, true) => (
                "cutting the network links",
                "a worker with its ranks".to_owned(),
            ),
            _ => ("killing (SIGKILL) processes", names.join(", ")),
        };
        let times = format_count(self.kills.unwrap_or_default().into(), "time");
        let limit = match (self.time_limit(), self.kills) {
            (Some(time_limit), Some(_)) => format!("for {time_limit:?} or {times}"),
            (Some(time_limit), None) => format!("for {time_limit:?}"),
            (None, _) => times,
        };
        eprint_line(&warning!(
            Service,
            "{verb} of job {} on this machine ({targets}), every {:?} on average, {limit}; \
             press Ctrl-C to stop",
            self.job,
            self.kill_every
        ));
    }

    fn time_limit(&self) -> Option<Duration> {
        self.max_duration
            .or_else(|| self.kills.is_none().then_some(DEFAULT_TIME_LIMIT))
    }

    /// Injects faults until a stop condition is met.
    async fn inject_faults(&self, client: &Client, run: &RunState) -> Result<StopReason, Failure> {
        let mut rng = Rng::new(self.seed);
        let mut signals = [
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        ];
        let [interrupt, terminate, hangup] = &mut signals;
        let time_limit = self.time_limit();
        let faults = async {
            loop {
                tokio::time::sleep(rng.exponential_delay(self.kill_every)).await;
                let job = client.job(&self.job).await?;
                let coordinator = client.nodes().await?.coordinator_pid;
                let is_local = client.is_on_this_machine().await;
                let coordinator = is_local.then_some(coordinator);
                let injected = if self.partition {
                    let worker = rng.choose(victims::workers(&job, coordinator));
                    self.partition(worker, &job, run, &mut rng).await?
                } else {
                    let victim = rng.choose_victim(victims::victims(&self.what, &job, coordinator));
                    self.kill_or_pause(victim, &job, run, &mut rng).await?
                };
                if !injected {
                    eprint_line("the job currently has no process on this machine");
                }
                if Some(run.num_faults.get()) == self.kills {
                    return Ok(StopReason::FaultLimitReached);
                }
            }
        };
        tokio::select! {
            result = faults => result,
            result = client.wait_for_job(&self.job) => Ok(StopReason::JobFinished(result?.state)),
            () = wait_for_time_limit(time_limit) => Ok(StopReason::TimeLimitReached),
            _ = interrupt.recv() => Ok(StopReason::Interrupted),
            _ = terminate.recv() => Ok(StopReason::Interrupted),
            _ = hangup.recv() => Ok(StopReason::Interrupted),
        }
    }

    /// Kills or pauses `victim`. Returns false if `victim` is `None`. A paused process is always
    /// resumed, even if this future is dropped.
    async fn kill_or_pause(
        &self,
        victim: Option<Victim>,
        job: &v1::JobView,
        run: &RunState,
        rng: &mut Rng,
    ) -> Result<bool, Failure> {
        let Some(victim) = victim else {
            return Ok(false);
        };
        let target = FaultTarget {
            kind: victim.kind,
            name: &victim.name,
            pid: victim.pid,
        };
        if !self.pause {
            let event = if victim.kill()? { "killed" } else { "missed" };
            self.report_fault(event, &target, job, run, None);
            return Ok(true);
        }
        let duration = rng.uniform_duration(MAX_PAUSE);
        let stopped = victim.stop()?;
        self.report_fault("paused", &target, job, run, Some(duration));
        tokio::time::sleep(duration).await;
        drop(stopped);
        Ok(true)
    }

    /// Cuts the network links of `worker`. Returns false if `worker` is `None`. The links are
    /// always restored, even if this future is dropped.
    async fn partition(
        &self,
        worker: Option<WorkerProcesses>,
        job: &v1::JobView,
        run: &RunState,
        rng: &mut Rng,
    ) -> Result<bool, Failure> {
        let Some(worker) = worker else {
            return Ok(false);
        };
        let duration = rng.uniform_duration(MAX_PAUSE);
        let deadline = tokio::time::Instant::now() + duration;
        let mut partition = Partition::default();
        partition
            .extend(&worker.isolated, &worker.others)
            .map_err(Failure::failed)?;
        let name = format!("{} ({} sockets)", worker.name, partition.len());
        let target = FaultTarget {
            kind: ProcessKind::Worker,
            name: if self.json { &worker.name } else { &name },
            pid: worker.pid,
        };
        self.report_fault("cut", &target, job, run, Some(duration));
        while tokio::time::Instant::now() < deadline {
            tokio::time::sleep(CUT_INTERVAL).await;
            partition
                .extend(&worker.isolated, &worker.others)
                .map_err(Failure::failed)?;
        }
        Ok(true)
    }

    /// Prints and counts a fault as it starts.
    fn report_fault(
        &self,
        event: &str,
        target: &FaultTarget<'_>,
        job: &v1::JobView,
        run: &RunState,
        duration: Option<Duration>,
    ) {
        run.num_faults.set(run.num_faults.get() + 1);
        let after_s = run.start.elapsed().as_secs_f64();
        let for_s = duration.map(|duration| duration.as_secs_f64());
        let FaultTarget { kind, name, pid } = target;
        print_lines([if self.json {
            json!({
                "event": event, "after_s": after_s, "what": kind.as_str(), "name": name,
                "pid": pid, "step": job.step, "for_s": for_s,
            })
            .to_string()
        } else {
            let duration = for_s.map_or(String::new(), |for_s| format!(" for {for_s:.1} s"));
            format!(
                "{after_s:.1} s: {event} {name} (pid {pid}) at step {}{duration}",
                job.step
            )
        }]);
    }
}

/// The command's start time and the number of faults injected so far.
struct RunState {
    start: Instant,
    num_faults: Cell<u32>,
}

/// The target of a fault, for display.
struct FaultTarget<'a> {
    kind: ProcessKind,
    name: &'a str,
    pid: u32,
}

async fn wait_for_time_limit(time_limit: Option<Duration>) {
    match time_limit {
        Some(time_limit) => tokio::time::sleep(time_limit).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_with_units() {
        for (text, milliseconds) in [("500ms", 500), ("2s", 2_000), ("0.5s", 500), ("1m", 60_000)] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(milliseconds))
            );
        }
        for text in [
            "", "2", "s", "-1s", "0s", "2 days", "NaNs", "infs", "1e400s",
        ] {
            assert!(parse_duration(text).is_err(), "{text:?}");
        }
    }
}
