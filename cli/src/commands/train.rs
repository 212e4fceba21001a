//! `muster train`: a cluster on this machine for one job. Starts a coordinator and workers as
//! children, submits the job, reports its events, and leaves no process behind.

pub(crate) mod data;
pub(crate) mod init;
pub(crate) mod plan;
pub(crate) mod run;
mod several;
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
use crate::local::tasks::{Meeting, over_all_tasks};
use crate::startup::raise_open_files;

/// Train a job on this machine
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster train examples/digits/job.toml
          muster train examples/digits/job.toml --workers 2 --set train.seed=7 --fresh
          muster train iris.toml --set optimizer.learning_rate=0.001,0.01,0.1

Several values are as many runs, side by side, and a table of them with the best one first.

Ctrl-C ends the run at the next step, behind a checkpoint; the same command goes on from there. \
A second Ctrl-C ends it at once. SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2 do what Ctrl-C does, whether one \
process of the run gets them or all.

Exit code: 0 completed, 1 failed, 2 the input is wrong, 130 interrupted.")]
pub(crate) struct Train {
    #[command(flatten)]
    job: JobArguments,
    /// How many ranks, each on a worker of its own, beside spares; while some are lost the job goes
    /// on with as few as its workers.min [default: one per processor, or per GPU where the job runs
    /// on those, within the job's range]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    workers: Option<u32>,
    /// How many ranks one GPU has, where the job runs on GPUs: for tests, since ranks that share a GPU
    /// are no faster than one
    #[arg(long, value_name = "N", default_value = "1", value_parser = at_least_one::<std::num::NonZero<u32>>)]
    ranks_per_gpu: std::num::NonZero<u32>,
    /// How many coordinators: 3 go on without any one of them [default: as many as before, or 1]
    #[arg(long, value_name = "N", value_parser = one_three_or_five)]
    coordinators: Option<u32>,
    /// How many threads each computes with [default: its share of the processors]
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
        over_all_tasks(state.as_deref(), &hosts, async |meeting| {
            self.run_here(meeting).await
        })
        .await
    }

    async fn run_here(self, meeting: Option<&Meeting>) -> Outcome {
        let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let num_processors = u32::try_from(processors).unwrap_or(u32::MAX);
        if sweep::is_sweep(&self.job) {
            return match meeting {
                None => self.run_several(num_processors).await,
                Some(_) => Err(Failure::bad_input(
                    "--set has several values, whose runs stay on one machine; start one task, \
                         or give them to `muster submit`",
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
                machines: meeting.map_or(1, |meeting| meeting.num_tasks),
            };
            let found = allocate(workers, options, num_processors, Inventory::of_this_machine);
            let found = allocation.insert(found.map_err(refused)?);
            Ok(Some(found.ranks))
        })?;
        let (gpus, remark) =
            allocation.map_or_else(Default::default, |found| (found.gpus, found.remark));
        let all = prepared.job.spec.workers.max + prepared.job.spec.workers.spares;
        let (workers, memory_remark) = match gpus.len() {
            // A number that was given is taken as it is, whatever memory there is.
            0 if self.workers.is_some() => (all, None),
            // What a program needs nobody knows.
            0 if prepared.job.is_program() => (all, None),
            // Fewer ranks of a divided model need more each; they say so themselves where it does not fit.
            0 if prepared.job.spec.workers.partition.is_divided() => (all, None),
            0 => limit_by_memory(&prepared.job.spec, all, &Memory::of_this_process()),
            number => (u32::try_from(number).unwrap_or(u32::MAX), None),
        };
        if memory_remark.is_some() {
            prepared.job.limit_processes(workers)?;
        }
        let workers = meeting.map_or(workers, |meeting| meeting.share(workers));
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
                .map_or((processors / ranks as usize).max(1), std::num::NonZero::get),
            coordinators: self.coordinators,
            shown_ranks: Vec::new(),
            warnings: remark.into_iter().chain(memory_remark).collect(),
            meeting,
        };
        job.run().await
    }
}
