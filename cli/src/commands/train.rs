//! `muster train`, and the other commands that set up and run training. `muster train` runs one job
//! on a temporary local cluster: it starts a coordinator and workers as child processes, submits
//! the job, reports its events, and stops every process at the end.

pub(crate) mod data;
pub(crate) mod init;
mod local_sweep;
pub(crate) mod plan;
pub(crate) mod run;
pub(crate) mod sweep;

use std::path::Path;

use clap::Args;
use muster_worker::devices::Inventory;
use muster_worker::memory::Memory;

use crate::arguments::{at_least_one, one_three_or_five};
use crate::failure::{Failure, Outcome};
use crate::jobfile::{JobArguments, prepare_local};
use crate::local::allocation::{RankOptions, allocate};
use crate::local::local_job::{LocalJob, LocalOptions};
use crate::local::memory_limit::limit_by_memory;
use crate::local::tasks::{Rendezvous, over_all_tasks};
use crate::startup::raise_open_files;

/// Train or fine-tune a model on this machine, or run a hyperparameter sweep
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster train examples/digits/job.toml\n          muster train \
     examples/digits/job.toml --workers 2 --set train.seed=7 --fresh\n          muster train \
     iris.toml --set optimizer.learning_rate=0.001,0.01,0.1\n\nA --set with several values runs \
     a hyperparameter sweep: one run per value, in parallel, followed by a table with the best \
     run first. For fine-tuning, set model.from to a trained job or model file.\n\nCtrl-C saves \
     a checkpoint at the next step and stops. Run the same command to resume. A second Ctrl-C \
     stops immediately. SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2 act like Ctrl-C, whether they are \
     sent to one process of the run or to all.\n\nExit code: 0 completed, 1 failed, 2 invalid \
     input, 130 interrupted."
)]
pub(crate) struct Train {
    #[command(flatten)]
    job: JobArguments,
    /// Number of ranks (training processes), not counting spares. After a failure the job continues
    /// with as few as workers.min [default: one per core, or per GPU for a GPU job, within the
    /// job's range]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    workers: Option<u32>,
    /// Ranks per GPU in a GPU job. For tests: ranks that share a GPU are no faster than one rank
    #[arg(long, value_name = "N", default_value = "1", value_parser = at_least_one::<std::num::NonZero<u32>>)]
    ranks_per_gpu: std::num::NonZero<u32>,
    /// Number of coordinators; 3 tolerate one failure [default: as in the last run, or 1]
    #[arg(long, value_name = "N", value_parser = one_three_or_five)]
    coordinators: Option<u32>,
    /// Compute threads per rank [default: an equal share of the cores]
    #[arg(long, value_name = "N", value_parser = at_least_one::<std::num::NonZero<usize>>)]
    threads: Option<std::num::NonZero<usize>>,
    #[command(flatten)]
    here: LocalOptions,
}

impl Train {
    pub(crate) async fn run(mut self) -> Outcome {
        raise_open_files();
        self.job.places.state = self.here.state().map(Path::to_owned);
        let (state, hosts) = (
            self.here.state().map(Path::to_owned),
            self.here.hosts().to_vec(),
        );
        over_all_tasks(state.as_deref(), &hosts, async |rendezvous| {
            self.run_here(rendezvous).await
        })
        .await
    }

    async fn run_here(self, rendezvous: Option<&Rendezvous>) -> Outcome {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let num_cores = u32::try_from(cores).unwrap_or(u32::MAX);
        if sweep::is_sweep(&self.job) {
            return match rendezvous {
                None => self.run_sweep(num_cores).await,
                Some(_) => Err(Failure::bad_input(
                    "--set has several values, but a sweep runs on a single machine; start \
                     one task, or use `muster submit`",
                )),
            };
        }
        let mut allocation = None;
        let runs = self.here.runs(true)?;
        let mut prepared = prepare_local(&self.job, &runs, |workers| {
            let file = self.job.file.display();
            let refused = |why: String| Failure::bad_input(format!("{file}: {why}"));
            let options = RankOptions {
                ranks: self.workers,
                per_gpu: self.ranks_per_gpu,
                machines: rendezvous.map_or(1, |rendezvous| rendezvous.num_tasks),
            };
            let found = allocate(workers, options, num_cores, Inventory::of_this_machine);
            let found = allocation.insert(found.map_err(refused)?);
            Ok(Some(found.ranks))
        })?;
        let (gpus, remark) =
            allocation.map_or_else(Default::default, |found| (found.gpus, found.remark));
        let all = prepared.job.spec.workers.max + prepared.job.spec.workers.spares;
        let (workers, memory_remark) = match gpus.len() {
            // An explicit --workers is used as given, regardless of memory.
            0 if self.workers.is_some() => (all, None),
            // The memory needs of a program are unknown.
            0 if prepared.job.is_program() => (all, None),
            // With a partitioned model, fewer ranks need more memory each. The ranks report it if
            // the model does not fit.
            0 if prepared.job.spec.workers.partition.is_partitioned() => (all, None),
            0 => limit_by_memory(&prepared.job.spec, all, &Memory::of_this_process()),
            number => (u32::try_from(number).unwrap_or(u32::MAX), None),
        };
        if memory_remark.is_some() {
            prepared.job.limit_processes(workers)?;
        }
        let workers = rendezvous.map_or(workers, |rendezvous| rendezvous.share(workers));
        let ranks = workers.min(prepared.job.spec.workers.max);
        let job = LocalJob {
            prepared,
            options: self.here,
            name_option: "--set name=...",
            workers,
            gpus,
            shares_gpus: self.ranks_per_gpu.get() > 1,
            threads: self
                .threads
                .map_or((cores / ranks as usize).max(1), std::num::NonZero::get),
            coordinators: self.coordinators,
            shown_ranks: Vec::new(),
            warnings: remark.into_iter().chain(memory_remark).collect(),
            rendezvous,
        };
        job.run().await
    }
}
