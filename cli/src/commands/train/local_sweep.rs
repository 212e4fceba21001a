//! Runs the jobs of a hyperparameter sweep in parallel on this machine. Each job is a child
//! `muster train` with its own state. The sweep itself is stateless: a rerun starts every job
//! again, and finished jobs exit immediately.

use std::num::NonZero;
use std::process::ExitCode;

use muster_cluster::job::spec::DeviceSpec;
use muster_cluster::job::variables;
use muster_job::keys;
use muster_local::memory_limit::limit_by_memory;
use muster_local::signals::{Signals, StopRequest};
use muster_proto::JobState;
use muster_runs::project::Relation;
use muster_runs::settings::{Settings, local_settings};
use muster_runs::stored_run::StoredRun;
use muster_worker::memory::Memory;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Train;
use crate::child_run::ChildRun;
use crate::commands::observe::runs;
use crate::commands::train::sweep::{Variant, variants};
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::render::output::{eprint_line, escape_control_chars};
use crate::render::run_table::{RunSummary, differing_keys};

/// The state shown for a run that the sweep has not started, and that therefore has no job.
const NOT_STARTED: &str = "waiting";

impl Train {
    pub(super) async fn run_sweep(&self, num_cores: u32) -> Outcome {
        let folder = self.local.runs_dir(true)?;
        let (base, jobs) = variants(&self.job, &folder)?;
        jobs.iter()
            .try_for_each(|job| self.check_earlier_run(job))?;
        // Reserve the sweep's base name. Otherwise an unnamed job from another file in this
        // directory would get the same run names.
        std::fs::create_dir_all(folder.join(&base))?;
        let claim = &jobs[0].request.claim;
        let holder = claim.compare(&folder.join(&base));
        if let Some((other, _)) =
            holder.filter(|(_, it)| *it != Relation::Same && !self.job.take_over)
        {
            return Err(other.project.refusal(&base, "--set name=..."));
        }
        claim.write(&folder.join(&base))?;
        let concurrency = jobs
            .iter()
            .map(|job| self.max_concurrency(job, num_cores))
            .fold(jobs.len(), usize::min);
        eprint_line(&format!("{} runs, {concurrency} at a time", jobs.len()));
        let mut signals = Signals::new()?;
        muster_local::suspension::explain_ctrl_z()?;
        let stop = CancellationToken::new();
        let mut summaries = vec![
            RunSummary {
                state: NOT_STARTED.to_owned(),
                ..RunSummary::default()
            };
            jobs.len()
        ];
        let mut waiting = jobs.iter().enumerate();
        let mut running = JoinSet::new();
        loop {
            while running.len() < concurrency
                && !stop.is_cancelled()
                && let Some((index, job)) = waiting.next()
            {
                let run = self.start(job, num_cores / concurrency as u32)?;
                let stop = stop.clone();
                running.spawn(async move { (index, run.wait(stop.cancelled()).await) });
            }
            tokio::select! {
                joined = running.join_next() => {
                    let Some(joined) = joined else { break };
                    let (index, summary) = joined.map_err(std::io::Error::from)?;
                    let detail = if summary.state == JobState::Failed { format!(": {}", escape_control_chars(&summary.reason)) } else { String::new() };
                    eprint_line(&format!("{} {}{detail}", jobs[index].request.job.spec.name, summary.state));
                    summaries[index] = summary;
                }
                request = signals.next() => {
                    if request == StopRequest::Immediate {
                        return Ok(ExitCode::from(INTERRUPTED));
                    }
                    eprint_line("saving checkpoints and stopping the runs; press Ctrl-C again to stop \
                         immediately");
                    stop.cancel();
                }
            }
        }
        self.report_results(&jobs, summaries)
    }

    /// Rejects a job if an earlier run with the same name used different settings. Otherwise the
    /// earlier results would be ranked under the wrong settings. Extending the training duration is
    /// allowed.
    fn check_earlier_run(&self, job: &Variant) -> Result<(), Failure> {
        let spec = &job.request.job.spec;
        let mut old = StoredRun::find(spec.name.as_str(), self.job.lookup.state())
            .and_then(|run| local_settings(&run))
            .filter(|_| !self.job.fresh)
            .unwrap_or_default();
        if let Some(list) = old.get_mut(keys::program::VARIABLES.path()) {
            *list = variables::digest(list);
        }
        let new: Settings = spec
            .table()
            .settings()
            .with_digested_secrets()
            .iter()
            .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
            .collect();
        let is_extension = |key: &str| {
            let [old, new] = [&old, &new]
                .map(|settings| settings.get(key).and_then(|text| text.parse::<u64>().ok()));
            [
                keys::built_in::EPOCHS.path(),
                keys::built_in::STEPS.path(),
                keys::train::PATIENCE.path(),
            ]
            .contains(&key)
                && old.is_some()
                && new > old
        };
        match differing_keys([&old, &new].into_iter())
            .into_iter()
            .find(|key| !is_extension(key))
        {
            Some(key) => Err(Failure::bad_input(format!(
                "the existing run {} used a different {key}; start over with --fresh, or \
                 keep it and rename these runs with --set name=...",
                spec.name
            ))),
            None => Ok(()),
        }
    }

    /// Returns the number of ranks of a CPU job. Returns `None` for a GPU job, whose child process
    /// chooses the number as usual.
    fn num_ranks(&self, job: &Variant) -> Option<u32> {
        let workers = &job.request.job.spec.workers;
        (workers.device == DeviceSpec::Cpu).then(|| self.workers.unwrap_or(workers.min))
    }

    /// Returns the number of copies of `job` that fit in this machine's cores and memory at once.
    fn max_concurrency(&self, job: &Variant, num_cores: u32) -> usize {
        let spec = &job.request.job.spec;
        let max_processes = num_cores as usize / self.threads.map_or(1, NonZero::get);
        let (processes, _) =
            limit_by_memory(spec, max_processes as u32, &Memory::of_this_process());
        self.num_ranks(job).map_or(1, |ranks| {
            (processes / ranks.saturating_add(spec.workers.spares)).max(1) as usize
        })
    }

    fn start(&self, job: &Variant, num_cores: u32) -> Result<ChildRun, Failure> {
        let ranks = self.num_ranks(job);
        let threads = self
            .threads
            .map(NonZero::get)
            .or(ranks.map(|ranks| (num_cores / ranks).max(1) as usize));
        let mut command = ChildRun::command("train")?;
        command.args(job.set.iter().map(|setting| format!("--set={setting}")));
        command.args(
            ranks
                .or(self.workers)
                .map(|ranks| format!("--nproc={ranks}")),
        );
        command.args(threads.map(|threads| format!("--threads={threads}")));
        command.args(
            self.coordinators
                .map(|number| format!("--coordinators={number}")),
        );
        command.arg(format!("--ranks-per-gpu={}", self.ranks_per_gpu));
        command.args(self.job.fresh.then_some("--fresh"));
        command.args(self.job.rerun.then_some("--rerun"));
        command.args(self.job.local.then_some("--local"));
        command.args(self.job.take_over.then_some("--take-over"));
        if let Some(interval) = &self.job.checkpoint_every {
            command.arg(format!("--checkpoint-every={interval}"));
        }
        self.local.forward_to(&mut command);
        command.arg("--").arg(&self.job.file);
        ChildRun::start(command)
    }

    /// Prints the runs, best first, and returns the sweep's outcome.
    fn report_results(&self, jobs: &[Variant], mut summaries: Vec<RunSummary>) -> Outcome {
        for (summary, job) in summaries.iter_mut().zip(jobs) {
            summary.job = job.request.job.spec.name.to_string();
            summary.location = "local";
            summary.settings = job.values.iter().cloned().collect();
        }
        let mut metrics = jobs
            .iter()
            .map(|job| job.request.job.spec.table().get(keys::train::BEST));
        let first = metrics.next().flatten();
        let shared_metric = first.filter(|_| metrics.all(|metric| metric == first));
        summaries.sort_by(|a, b| a.compare_quality(b, shared_metric.unwrap_or("loss")));
        runs::print(summaries.clone(), self.local.is_json());
        if summaries
            .iter()
            .any(|summary| summary.state == NOT_STARTED || summary.state == JobState::Interrupted)
        {
            eprint_line(if self.job.fresh {
                "run the same command without --fresh to resume"
            } else {
                "run the same command to resume"
            });
            return Ok(ExitCode::from(INTERRUPTED));
        }
        match &summaries[0] {
            best if best.state == JobState::Completed => Ok(ExitCode::SUCCESS),
            first => Err(Failure::failed(format!(
                "all {} runs failed; {}: {}",
                summaries.len(),
                first.job,
                escape_control_chars(&first.reason)
            ))),
        }
    }
}
