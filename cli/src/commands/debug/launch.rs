//! Starts a rewound or forked job where the original ran: on its cluster, or on this machine.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use muster_client::Client;
use muster_cluster::job::Override;
use muster_job::checkpoint::Description;
use muster_job::{PreparedJob, keys};
use muster_local::allocation::{RankOptions, allocate};
use muster_local::gpu_pool::GpusByTask;
use muster_local::local_job::{LocalJob, MAX_DETECT_MS, RunOptions};
use muster_local::output::RankFilter;
use muster_program::jobs::ProgramSpec;
use muster_program::node::Node;
use muster_proto::v1;
use muster_runs::branch::{Branch, Source, Start};
use muster_runs::input_record::RecordStore;
use muster_runs::last_command;
use muster_runs::request::{JobRequest, inputs};
use muster_worker::devices::Inventory;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::{Intent, JobLookup};
use crate::jobfile::{SnapshotArguments, read_secrets};
use crate::local_run;
use crate::startup::raise_open_file_limit;

/// The options of both `rewind` and `fork`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Do not start the job yet. Start it with `muster release`, or a local run with its training
    /// command
    #[arg(long)]
    hold: bool,
    /// Continue with a program's current code and data after the step. The steps up to it keep
    /// their results
    #[arg(long)]
    pub(crate) allow_changes: bool,
    /// Recompute from step 1 if the checkpoints up to the step have been deleted
    #[arg(long)]
    from_start: bool,
    /// Maximum number of ranks [default: the job's, and for a local run one per core or GPU]
    #[arg(long = "nproc", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    workers: Option<u32>,
    /// For a local run: the heartbeat timeout, as in `muster train`
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(200..=MAX_DETECT_MS))]
    detect_ms: Option<u64>,
    /// On a secure cluster: pass this variable to the ranks, as in `muster submit`; may be repeated
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    #[command(flatten)]
    snapshot: SnapshotArguments,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the result as one JSON object, followed by the events of a local run
    #[arg(long)]
    json: bool,
}

impl Options {
    /// Opens the job called `name`, which continues after `step`.
    pub(crate) async fn open(
        &self,
        name: &str,
        step: u64,
        intent: Intent,
    ) -> Result<Source, Failure> {
        let job = self.lookup.resolve(name, intent).await?;
        let start = Start {
            step,
            is_local: job.is_local(),
            runs_dir: std::path::absolute(self.lookup.runs_dir()?)?,
            allows_changes: self.allow_changes,
            allows_start: self.from_start,
        };
        let record = job.record().await?;
        self.check_place(job.is_local())?;
        Box::pin(Source::open(record, start)).await
    }

    /// Rejects the options that do not apply where the job runs.
    fn check_place(&self, is_local: bool) -> Result<(), Failure> {
        if is_local && !self.secret.is_empty() {
            return Err(Failure::bad_input(
                "a local run inherits your environment; remove --secret",
            ));
        }
        if !is_local && self.detect_ms.is_some() {
            return Err(Failure::bad_input(
                "a cluster has its own timeout; remove --detect-ms",
            ));
        }
        read_secrets(&self.secret).map(drop)
    }

    /// Sets the job's number of ranks. Returns the GPUs of a local run.
    pub(crate) fn allocate(
        &self,
        source: &Source,
        job: &mut PreparedJob,
    ) -> Result<Vec<u32>, Failure> {
        let mut max = self.workers.unwrap_or(job.spec.workers.max);
        let mut gpus = Vec::new();
        if source.cluster().is_some() && self.hold {
            job.set(&[Override::for_flag("--hold", keys::queue::HOLD, "true")])?;
        } else if source.cluster().is_none() && !self.hold {
            let options = RankOptions {
                ranks: self.workers,
                per_gpu: NonZero::<u32>::MIN,
                machines: 1,
                total_gpus: None,
            };
            let allocation = allocate(&job.spec.workers, options, num_cores(), || {
                if job.is_program() {
                    Inventory::of_this_machine()
                } else {
                    Inventory::of_this_machine().for_built_in_models()
                }
            });
            let allocation = allocation.map_err(Failure::bad_input)?;
            job.notices.extend(allocation.warning);
            max = allocation.ranks;
            gpus = allocation.gpus;
        }
        let max = job.spec.usable_ranks(max).max(1);
        let keys = [
            (keys::workers::MIN, job.spec.workers.min.min(max)),
            (keys::workers::MAX, max),
        ];
        job.set(&keys.map(|(key, n)| Override::for_flag("--nproc", key, &n.to_string())))?;
        Ok(gpus)
    }

    /// Submits `job`, which is a fork if it has another name than `source`. A local run trains in
    /// the foreground.
    pub(crate) async fn launch(
        &self,
        source: &Source,
        job: PreparedJob,
        gpus: Vec<u32>,
        from_step: u64,
        copy: Option<Description>,
    ) -> Outcome {
        let branch = Branch::new(source, &job, from_step, copy, self.hold, self.json);
        let mut request = JobRequest::for_branch(job, branch.clone());
        let Some(client) = source.cluster() else {
            raise_open_file_limit();
            return Box::pin(local_run::run(self.local_job(source, request, gpus))).await;
        };
        request.snapshot = Some(self.snapshot.options);
        let is_rewind = request.job.spec.name == source.job.spec.name.base();
        let store = source.job.record_store().filter(|_| is_rewind);
        let store = store.or_else(RecordStore::for_new_job);
        let submit = v1::Submit {
            source: branch.source_with_record(store.as_ref(), &request.job.spec),
            inputs: Box::pin(self.inputs(client, source, &request)).await?,
            ..request.job.submission(muster_client::user_name(), true)
        };
        Box::pin(branch.submit(client, submit, read_secrets(&self.secret)?)).await?;
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the uploaded code and data: those of `source`, unless the user wants the current code.
    async fn inputs(
        &self,
        client: &Client,
        source: &Source,
        request: &JobRequest,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let exists = |key| {
            request
                .job
                .spec
                .table()
                .get(key)
                .map(|path| Path::new(path).exists())
        };
        if self.allow_changes && exists(keys::program::FOLDER.path()) == Some(true) {
            return inputs::upload(client, request).await;
        }
        // The coordinators remove the inputs of ended jobs after a while.
        if exists(keys::data::SOURCE.path()) == Some(true)
            && exists(keys::model::FROM.path()) != Some(false)
        {
            inputs::upload(client, request).await?;
        }
        let entries = source.spec().table().iter();
        Ok(entries
            .filter_map(|(key, it)| Some((key.strip_prefix("input.")?.to_owned(), it.text.clone())))
            .collect())
    }

    fn local_job(&self, source: &Source, request: JobRequest, gpus: Vec<u32>) -> LocalJob<'static> {
        let ranks = request.job.spec.workers;
        let program = ProgramSpec::from_table(request.job.spec.table())
            .ok()
            .flatten();
        let threads = program
            .as_ref()
            .map_or(num_cores() / ranks.max, |it| it.threads.unwrap_or(1));
        let node = program.map(|program| Node {
            command: program.command,
            folder: program.folder,
            hides_gpus: last_command::hid_gpus(&source.runs_dir.join(&source.job.name)),
            ..Node::default()
        });
        LocalJob {
            warnings: request.job.notices.clone(),
            request,
            options: RunOptions {
                detect_ms: self.detect_ms,
                state: self.lookup.state.clone(),
                snapshot: None,
                is_json: self.json,
                is_child: false,
            },
            name_option: "`muster fork`",
            workers: match gpus.len() {
                0 => ranks.max + ranks.spares,
                num_gpus => u32::try_from(num_gpus).unwrap_or(u32::MAX),
            },
            gpus,
            task_gpus: GpusByTask::new(),
            shares_gpus: false,
            threads: threads.max(1) as usize,
            coordinators: None,
            filter: RankFilter::default(),
            node,
            rendezvous: None,
        }
    }
}

fn num_cores() -> u32 {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    u32::try_from(cores).unwrap_or(u32::MAX)
}
