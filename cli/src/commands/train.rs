//! `muster train`, and the other commands that set up and run training. `muster train` runs one job
//! on a temporary local cluster: it starts a coordinator and workers as child processes, submits
//! the job, reports its events, and stops every process at the end.

pub(crate) mod bench;
pub(crate) mod check;
pub(crate) mod data;
pub(crate) mod init;
mod local_sweep;
pub(crate) mod plan;
pub(crate) mod run;
pub(crate) mod sweep;
mod trial;

use std::path::Path;

use clap::Args;
use muster_cluster::device::DeviceSpec;
use muster_local::allocation::{RankOptions, allocate};
use muster_local::gpu_pool::{GpuPool, GpusByTask, TaskGpu};
use muster_local::local_job::LocalJob;
use muster_local::memory_limit::limit_by_memory;
use muster_local::output::RankFilter;
use muster_local::tasks::{Rendezvous, run_on_all_tasks};
use muster_worker::devices::Inventory;
use muster_worker::memory::Memory;

use crate::arguments::{parse_group_size, parse_nonzero};
use crate::failure::{Failure, Outcome};
use crate::jobfile::{JobArguments, prepare_local};
use crate::local_run::{self, LocalOptions};
use crate::startup::raise_open_file_limit;

/// Train or fine-tune a model on this machine, or run a hyperparameter sweep
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster train examples/digits/job.toml\n          muster train \
     examples/digits/job.toml --nproc 2 --set train.seed=7 --fresh\n          muster train \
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
    #[arg(long = "nproc", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    workers: Option<u32>,
    /// Ranks per GPU in a GPU job. For testing only, because sharing a GPU gives no speedup
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_nonzero::<std::num::NonZero<u32>>)]
    ranks_per_gpu: std::num::NonZero<u32>,
    /// Number of coordinators; use 3 to tolerate one failure [default: as in the last run, or 1]
    #[arg(long, value_name = "N", value_parser = parse_group_size)]
    coordinators: Option<u32>,
    /// Compute threads per rank [default: an equal share of the cores]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<std::num::NonZero<usize>>)]
    threads: Option<std::num::NonZero<usize>>,
    #[command(flatten)]
    local: LocalOptions,
}

impl Train {
    pub(crate) async fn run(mut self) -> Outcome {
        if self.job.is_script() {
            let file = self.job.file.display();
            return Err(Failure::bad_input(format!(
                "{file} is a script, not a job file; run `muster run {file}`"
            )));
        }
        raise_open_file_limit();
        self.job.lookup.state = self.local.state().map(Path::to_owned);
        self.job.is_standalone = true;
        run_on_all_tasks(&self.local.task_options(), async |rendezvous| {
            Box::pin(self.run_locally(rendezvous)).await
        })
        .await
    }

    async fn run_locally(self, rendezvous: Option<&Rendezvous>) -> Outcome {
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
        let own_gpus = rendezvous.map(|_| TaskGpu::list(&Inventory::of_this_machine()));
        let pool = match rendezvous.zip(own_gpus.filter(|gpus| !gpus.is_empty())) {
            Some((rendezvous, own_gpus)) => Some(rendezvous.gpu_pool(own_gpus).await),
            None => None,
        };
        let mut allocation = None;
        let runs_dir = self.local.runs_dir(true)?;
        let mut request = prepare_local(&self.job, &runs_dir, |workers, is_program| {
            let file = self.job.file.display();
            let to_failure = |reason: String| Failure::bad_input(format!("{file}: {reason}"));
            let options = RankOptions {
                ranks: self.workers,
                per_gpu: self.ranks_per_gpu,
                machines: rendezvous.map_or(1, |rendezvous| rendezvous.num_tasks),
                total_gpus: pool.as_ref().map(GpuPool::size),
            };
            let allocated = allocate(workers, options, num_cores, || {
                if is_program {
                    Inventory::of_this_machine()
                } else {
                    Inventory::of_this_machine().for_built_in_models()
                }
            });
            let allocated = allocation.insert(allocated.map_err(to_failure)?);
            Ok(Some(allocated.ranks))
        })?;
        let (gpus, warning) = allocation.map_or_else(Default::default, |allocated| {
            (allocated.gpus, allocated.warning)
        });
        let num_processes = request.job.spec.workers.max + request.job.spec.workers.spares;
        let (workers, memory_warning) = match gpus.len() {
            // An explicit --nproc is used as given, regardless of memory.
            0 if self.workers.is_some() => (num_processes, None),
            // The memory needs of a user-supplied program are unknown.
            0 if request.job.is_program() => (num_processes, None),
            // With a partitioned model, using fewer ranks increases the memory that each rank
            // needs. If the model does not fit, the ranks report an error.
            0 if request.job.spec.workers.partition.is_partitioned() => (num_processes, None),
            0 => limit_by_memory(&request.job.spec, num_processes, &Memory::of_this_process()),
            num_gpus => (u32::try_from(num_gpus).unwrap_or(u32::MAX), None),
        };
        if memory_warning.is_some() {
            request.job.limit_processes(workers)?;
        }
        let workers =
            rendezvous.map_or(workers, |rendezvous| rendezvous.processes_per_task(workers));
        let is_pinned = matches!(request.job.spec.workers.device, DeviceSpec::Cuda(Some(_)));
        let task_gpus = match pool.filter(|_| !is_pinned && self.ranks_per_gpu.get() == 1) {
            Some(pool) => pool.assign(u32::try_from(gpus.len()).unwrap_or(u32::MAX)),
            None => GpusByTask::new(),
        };
        let (workers, gpus) = match task_gpus.get(&0) {
            Some(own) => (u32::try_from(own.len()).unwrap_or(u32::MAX), own.clone()),
            None => (workers, gpus),
        };
        let ranks = workers.min(request.job.spec.workers.max);
        let job = LocalJob {
            request,
            options: self.local.run_options(),
            name_option: "--set name=...",
            workers,
            gpus,
            task_gpus,
            shares_gpus: self.ranks_per_gpu.get() > 1,
            threads: self
                .threads
                .map_or((cores / ranks as usize).max(1), std::num::NonZero::get),
            coordinators: self.coordinators,
            filter: RankFilter::default(),
            node: None,
            warnings: warning.into_iter().chain(memory_warning).collect(),
            rendezvous,
        };
        local_run::run(job).await
    }
}
