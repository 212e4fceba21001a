//! `muster plan`: estimates how a model would be partitioned across ranks, without training it. The
//! command-line options specify the number of ranks, their memory and their network bandwidth.
//!
//! An arrangement is a parallel layout: the model sections (groups of layers) and shards that each
//! rank computes.

use std::num::NonZero;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use muster_cluster::job::spec::{DeviceSpec, Partition, Redundancy, WorkersSpec};
use muster_cluster::partition::{
    self, Candidate, Choice, Link, MemoryLimit, Model, Timings, WorldResources, format_bytes,
    format_duration,
};
use muster_worker::memory::Memory;
use serde_json::{Value, json};

use crate::arguments::{parse_nonzero, parse_size};
use crate::failure::{Failure, Outcome};
use crate::jobfile::{JobArguments, prepare};
use crate::render::output::{eprint_line, print_lines};
use crate::render::show::table;

/// The assumed message latency on a local network.
const LATENCY_S: f64 = 1e-4;

/// Estimate memory and step time for data, sharded and pipeline parallelism
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster plan examples/gpt2/job.toml\n          muster plan job.toml --nproc 8 \
     --memory 16GB --link 1Gbit\n\nShows how the model would be partitioned over the ranks, \
     without training it. Times are measured by running one layer of each kind on this machine's \
     CPU. Without --memory, the ranks are assumed to share this machine, as in `muster \
     train`.\n\nExit code: 0 the model fits, 1 it does not fit, 2 invalid input."
)]
pub(crate) struct Plan {
    /// The job file
    #[arg(value_name = "JOB.toml")]
    file: PathBuf,
    /// Override a job file key, such as workers.partition=stages; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Take model.from from a local run, even if a cluster has a job with the same name
    #[arg(long)]
    local: bool,
    /// Number of ranks [default: one per core, within the job's range]
    #[arg(long = "nproc", value_name = "N", value_parser = parse_nonzero::<NonZero<u32>>)]
    workers: Option<NonZero<u32>>,
    /// Memory of each rank's machine, such as 16GB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    memory: Option<u64>,
    /// Memory of each rank's GPU, for GPU ranks
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    gpu_memory: Option<u64>,
    /// Bandwidth per second between two ranks, such as 1Gbit or 125MB
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "10Gbit")]
    link: u64,
    /// Compute threads per rank [default: an equal share of the cores]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<NonZero<u16>>)]
    threads: Option<NonZero<u16>>,
    /// Print one JSON line per partition, best first
    #[arg(long)]
    json: bool,
}

impl Plan {
    pub(crate) fn run(self) -> Outcome {
        let cores = std::thread::available_parallelism().map_or(1, |number| number.get() as u32);
        let job = JobArguments {
            file: self.file,
            set: self.set,
            is_standalone: true,
            local: self.local,
            ..JobArguments::default()
        };
        let request = prepare(&job, |workers| {
            Ok(Some(self.workers.map_or(
                cores.clamp(workers.min, workers.max),
                NonZero::get,
            )))
        })?;
        let reject = |reason: &str| {
            Err(Failure::bad_input(format!(
                "{}: {reason}",
                job.file.display()
            )))
        };
        let spec = &request.job.spec;
        if request.job.is_program() {
            return reject(
                "every rank of a program holds the full state, so there is nothing to plan",
            );
        }
        if matches!(spec.workers.device, DeviceSpec::Cuda(_)) && self.gpu_memory.is_none() {
            return reject("the job runs on GPUs; specify their memory, such as --gpu-memory 24GB");
        }
        let workers = with_partitioning(spec.workers);
        if workers != spec.workers {
            eprint_line(&format!(
                "as configured, each rank holds the whole model and needs about {}; with \
                 workers.partition = \"auto\":",
                format_bytes(muster_models::estimate_rank_memory(spec))
            ));
        }

        let free_bytes = Memory::of_this_process()
            .available_bytes
            .unwrap_or(u64::MAX);
        let num_sharing = if self.memory.is_some() {
            1
        } else {
            workers.max
        };
        let threads = self
            .threads
            .map_or((cores / num_sharing).max(1), |threads| threads.get().into());
        let is_timed =
            |model: &Model| self.gpu_memory.is_none() && can_be_profiled(model, free_bytes);
        let (model, timings) = muster_job::costs(spec, threads as usize, is_timed)?;
        let memory_limit = MemoryLimit {
            host_bytes: self.memory.unwrap_or(free_bytes / u64::from(num_sharing)),
            device_bytes: self.gpu_memory,
        };
        let mut resources = WorldResources::uniform(
            workers.max,
            memory_limit,
            spec.num_shards,
            workers.redundancy,
        )
        .expect("invariant: a job has a shard for each rank");
        resources.link = Link {
            latency_s: LATENCY_S,
            bytes_per_s: self.link as f64,
        };
        for rank in &mut resources.ranks {
            rank.oversubscription =
                (f64::from(num_sharing) / f64::from((cores / threads).max(1))).max(1.0);
        }
        let is_timed = timings.is_some();
        let timings = timings.unwrap_or_else(|| Timings::estimate_from_size(&model));
        let choice = partition::choose(&model, &timings, &resources, workers.partition);
        let report = PlanReport {
            model: &model,
            resources: &resources,
            choice,
            is_timed,
        };
        if self.json {
            print_lines(
                report
                    .candidates()
                    .map(|candidate| report.json(candidate).to_string()),
            )
        } else {
            print_lines([report.text()])
        };
        partition::explain_memory_shortage(&model, &resources, &workers)
            .map_or(Ok(ExitCode::SUCCESS), |reason| Err(Failure::failed(reason)))
    }
}

/// Returns the job's `[workers]` settings, with `partition = "auto"` if the model is not
/// partitioned.
fn with_partitioning(mut workers: WorkersSpec) -> WorkersSpec {
    if !workers.partition.is_partitioned() {
        workers.partition = Partition::Auto;
    }
    if !workers.redundancy.shards_optimizer_state() {
        workers.redundancy = Redundancy::Shadow;
    }
    workers
}

/// Returns true if each model section (group of layers) can be profiled within half of the free
/// memory.
fn can_be_profiled(model: &Model, free_bytes: u64) -> bool {
    model.sections.iter().all(|section| {
        let activations = section.saved_bytes + section.autograd_bytes + section.temporary_bytes;
        3 * (section.parameter_bytes + model.tied_bytes) + activations < free_bytes / 2
    })
}

struct PlanReport<'a> {
    model: &'a Model,
    resources: &'a WorldResources,
    choice: Choice,
    is_timed: bool,
}

impl PlanReport<'_> {
    fn candidates(&self) -> impl Iterator<Item = &Candidate> {
        std::iter::once(&self.choice.best).chain(&self.choice.others)
    }

    fn text(&self) -> String {
        let memory = |host: u64, device: u64| match device {
            0 => format_bytes(host),
            _ => format!("{} host, {} GPU", format_bytes(host), format_bytes(device)),
        };
        let model = self.model;
        let best = &self.choice.best;
        let memory_limit = self.resources.min_memory();
        let mut text = format!(
            "parameters: {}; ranks: {}, each with {}; links: {}/s\n\n",
            format_bytes(model.parameter_bytes()),
            self.resources.ranks.len(),
            memory(
                memory_limit.host_bytes,
                memory_limit.device_bytes.unwrap_or_default()
            ),
            format_bytes(self.resources.link.bytes_per_s as u64),
        );
        let candidates = self.candidates().map(|candidate| {
            let peak = |part: fn(&partition::MemoryEstimate) -> u64| {
                candidate
                    .memory_estimates
                    .iter()
                    .map(part)
                    .max()
                    .unwrap_or_default()
            };
            vec![
                candidate.arrangement.to_string(),
                if self.is_timed {
                    format_duration(candidate.step_s)
                } else {
                    "not measured".to_owned()
                },
                memory(
                    peak(|estimate| estimate.host_bytes),
                    peak(|estimate| estimate.device_bytes),
                ),
                format!("{:.0} %", 100.0 * candidate.utilization),
            ]
        });
        text += &table(
            &["PARTITION", "STEP TIME", "PEAK PER RANK", "MEMORY USED"],
            &candidates.collect::<Vec<_>>(),
        );
        if best.fits() {
            let ranks = best
                .arrangement
                .workloads
                .iter()
                .zip(&best.memory_estimates)
                .enumerate();
            let ranks = ranks.map(|(rank, (workload, estimate))| {
                vec![
                    rank.to_string(),
                    model.names(&workload.sections),
                    workload.shards.to_string(),
                    memory(estimate.host_bytes, estimate.device_bytes),
                    if estimate.waits_for_checkpoints {
                        "between steps"
                    } else {
                        "in background"
                    }
                    .to_owned(),
                ]
            });
            let ranks = table(
                &["RANK", "SECTIONS", "SHARDS", "MEMORY", "CHECKPOINTS"],
                &ranks.collect::<Vec<_>>(),
            );
            text += &format!("\n\nranks for {}:\n{ranks}", best.arrangement);
        }
        text
    }

    fn json(&self, candidate: &Candidate) -> Value {
        let ranks = candidate.arrangement.workloads.iter().zip(&candidate.memory_estimates).map(|(workload, estimate)| {
            json!({
                "sections": self.model.names(&workload.sections), "shards": [workload.shards.start, workload.shards.end],
                "need_bytes": estimate.host_bytes, "gpu_need_bytes": estimate.device_bytes,
            })
        });
        json!({
            "name": candidate.arrangement.to_string(), "fits": candidate.fits(),
            "step_ms": self.is_timed.then_some(candidate.step_s * 1e3), "ranks": ranks.collect::<Vec<_>>(),
        })
    }
}
