//! The jobs of a sweep on this machine, side by side. Each is a `muster train` with a state of its own, and the sweep has
//! none: started again, it starts them all, and those that are done say so.

use std::num::NonZero;
use std::process::ExitCode;

use muster_cluster::job::spec::DeviceSpec;
use muster_worker::memory::Memory;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Train;
use crate::commands::observe::runs;
use crate::commands::train::sweep::{Variant, variants};
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::local::child_run::ChildRun;
use crate::local::memory_limit::limit_by_memory;
use crate::local::signals::{Signals, StopRequest};
use crate::places::Settings;
use crate::render::output::{eprint_line, plain};
use crate::render::run_table::{Listed, differing};

impl Train {
    pub(super) async fn run_several(&self, num_processors: u32) -> Outcome {
        let folder = self.here.runs(true)?;
        let (base, jobs) = variants(&self.job, &folder)?;
        jobs.iter()
            .try_for_each(|job| self.check_earlier_run(job))?;
        // Else an unnamed job of another file in the same folder would get the same names.
        std::fs::create_dir_all(folder.join(&base))?;
        jobs[0].prepared.claim_state_folder(&folder.join(&base));
        let at_once = jobs
            .iter()
            .map(|job| self.num_at_once(job, num_processors))
            .fold(jobs.len(), usize::min);
        eprint_line(&format!("{} runs, {at_once} at a time", jobs.len()));
        let (mut signals, stop) = (Signals::new()?, CancellationToken::new());
        let mut ends = vec![
            Listed {
                state: "waiting".to_owned(),
                ..Listed::default()
            };
            jobs.len()
        ];
        let (mut waiting, mut running) = (jobs.iter().enumerate(), JoinSet::new());
        loop {
            while running.len() < at_once
                && !stop.is_cancelled()
                && let Some((number, job)) = waiting.next()
            {
                let (run, stop) = (
                    self.start(job, num_processors / at_once as u32)?,
                    stop.clone(),
                );
                running.spawn(async move { (number, run.end(stop.cancelled()).await) });
            }
            tokio::select! {
                ended = running.join_next() => {
                    let Some(ended) = ended else { break };
                    let (number, end) = ended.map_err(std::io::Error::from)?;
                    let why = if end.state == "failed" { format!(": {}", plain(&end.reason)) } else { String::new() };
                    eprint_line(&format!("{} {}{why}", jobs[number].prepared.job.spec.name, end.state));
                    ends[number] = end;
                }
                request = signals.next() => {
                    if request == StopRequest::Immediate {
                        return Ok(ExitCode::from(INTERRUPTED));
                    }
                    eprint_line("ending the runs behind a checkpoint; Ctrl-C again ends at once");
                    stop.cancel();
                }
            }
        }
        self.conclude(&jobs, ends)
    }

    /// Refuses a job whose name has a run with other settings, but for a later end: it would be ranked as what it is not.
    fn check_earlier_run(&self, job: &Variant) -> Result<(), Failure> {
        let spec = &job.prepared.job.spec;
        let old = self
            .job
            .places
            .settings_here(spec.name.as_str())
            .filter(|_| !self.job.fresh)
            .unwrap_or_default();
        let new: Settings = spec
            .work
            .table
            .settings()
            .iter()
            .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
            .collect();
        let is_later = |key: &str| {
            let [old, new] =
                [&old, &new].map(|all| all.get(key).and_then(|text| text.parse::<u64>().ok()));
            ["train.epochs", "train.steps", "train.patience"].contains(&key)
                && old.is_some()
                && new > old
        };
        match differing([&old, &new].into_iter())
            .into_iter()
            .find(|key| !is_later(key))
        {
            Some(key) => Err(Failure::bad_input(format!(
                "the run {} was made with another {key}; start over with --fresh, \
                     or keep it and name these runs with --set name=...",
                spec.name
            ))),
            None => Ok(()),
        }
    }

    /// The ranks of a job on processors. One on GPUs takes what it would alone.
    fn num_ranks(&self, job: &Variant) -> Option<u32> {
        let workers = &job.prepared.job.spec.workers;
        (workers.device == DeviceSpec::Cpu).then(|| self.workers.unwrap_or(workers.min))
    }

    /// For how many such jobs this machine has processors and memory.
    fn num_at_once(&self, job: &Variant, num_processors: u32) -> usize {
        let spec = &job.prepared.job.spec;
        let wanted = num_processors as usize / self.threads.map_or(1, NonZero::get);
        let (processes, _) = limit_by_memory(spec, wanted as u32, &Memory::of_this_process());
        self.num_ranks(job).map_or(1, |ranks| {
            (processes / ranks.saturating_add(spec.workers.spares)).max(1) as usize
        })
    }

    fn start(&self, job: &Variant, num_processors: u32) -> Result<ChildRun, Failure> {
        let ranks = self.num_ranks(job);
        let threads = self
            .threads
            .map(NonZero::get)
            .or(ranks.map(|ranks| (num_processors / ranks).max(1) as usize));
        let mut command = ChildRun::command("train")?;
        command.args(job.set.iter().map(|setting| format!("--set={setting}")));
        command.args(
            ranks
                .or(self.workers)
                .map(|ranks| format!("--workers={ranks}")),
        );
        command.args(threads.map(|threads| format!("--threads={threads}")));
        command.args(
            self.coordinators
                .map(|number| format!("--coordinators={number}")),
        );
        command.arg(format!("--ranks-per-gpu={}", self.ranks_per_gpu));
        command.args(self.job.fresh.then_some("--fresh"));
        self.here.pass_on(&mut command);
        command.arg("--").arg(&self.job.file);
        ChildRun::start(command)
    }

    /// Prints the runs, the best one first.
    fn conclude(&self, jobs: &[Variant], mut ends: Vec<Listed>) -> Outcome {
        for (end, job) in ends.iter_mut().zip(jobs) {
            (end.job, end.place) = (job.prepared.job.spec.name.to_string(), "local");
            end.settings = job.values.iter().cloned().collect();
        }
        let is_by_accuracy = jobs
            .iter()
            .all(|job| job.prepared.job.spec.work.table.get("train.best") == Some("accuracy"));
        ends.sort_by(|one, other| one.rank(other, is_by_accuracy));
        runs::print(&ends, self.here.is_json());
        if ends
            .iter()
            .any(|end| matches!(end.state.as_str(), "waiting" | "interrupted"))
        {
            eprint_line(if self.job.fresh {
                "the same command without --fresh goes on from here"
            } else {
                "the same command goes on from here"
            });
            return Ok(ExitCode::from(INTERRUPTED));
        }
        match &ends[0] {
            best if best.state == "completed" => Ok(ExitCode::SUCCESS),
            first => Err(Failure::failed(format!(
                "all {} runs failed; {}: {}",
                ends.len(),
                first.job,
                plain(&first.reason)
            ))),
        }
    }
}
