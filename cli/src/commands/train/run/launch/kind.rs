//! Starts the program of `muster run` as a `muster.Run` program or as a torchrun script.
//!
//! Without `--shards`, its code decides. If the running program then reports that it is of the other
//! kind, its job is discarded, and it starts again with a notice. See ADR 73.

use std::path::{Path, PathBuf};
use std::time::Instant;

use muster_cluster::job::keys;
use muster_local::gpu_pool::GpuPool;
use muster_local::identity::secret;
use muster_local::local_job::{LocalJob, discard_if_untrained};
use muster_local::tasks::Rendezvous;
use muster_program::launch::hint::Prediction;
use muster_program::launch::relaunch::{KindReport, POLL_INTERVAL, RunReport};
use muster_program::launch::request::RequestedKind;
use muster_program::node::LOCAL_RANK_MACRO;
use muster_program::polling::next_pause;
use muster_runs::last_command;
use muster_runs::lock::{is_in_use, lock};
use muster_runs::notice::warning;
use muster_runs::past_runs::{saved_settings, saved_shards};

use super::super::devices::{GpuDemand, find_gpus};
use super::super::groups;
use super::super::ranks::{NumRanks, Ranks};
use super::Launch;
use crate::failure::{Failure, Outcome};
use crate::local_run;
use crate::render::output::eprint_line;

/// The end of a job whose program may turn out to be of the other kind.
enum Attempt {
    Ended(Outcome),
    Reported(KindReport),
}

impl Launch<'_> {
    /// Runs the job.
    pub(in super::super) async fn run(mut self, rendezvous: Option<&Rendezvous>) -> Outcome {
        let options = self.options;
        let runs_dir = options.local.runs_dir(true)?;
        let shards = options.program.shards;
        if let Some(spec) = options.groups {
            groups::check_ranks(spec, self.ranks, options.program.spares, shards)?;
        }
        if options.program.adapt || options.groups.is_some() || shards.is_some() {
            let name = self.name(true)?;
            return local_run::run(self.job_with_shards(&name, shards, rendezvous)?).await;
        }

        // A second start would run the top of the script, which may empty the running job's files.
        let (own_name, _) = self.choose_name(true)?;
        let own_folder = runs_dir.join(own_name);
        if !options.program.stays_script()
            && last_command::is_running(&own_folder, &self.node.command)
        {
            drop(lock(&own_folder, ", or another name with --name")?);
        }

        let prediction = options
            .program
            .predict(&self.node.command, &self.node.folder);
        let is_run = prediction == Prediction::Run && !self.has_local_rank_macro();
        let name = is_run.then(|| self.name(true)).transpose()?;
        // While the job is training, its script may still be used for something else.
        let name = name.filter(|name| !is_in_use(&runs_dir.join(name)));
        let mut attempt = match &name {
            Some(name) => Box::pin(self.start_as_run(name, rendezvous)).await?,
            None => Box::pin(self.start_as_script(rendezvous)).await?,
        };
        loop {
            match attempt {
                Attempt::Ended(outcome) => return outcome,
                Attempt::Reported(report @ KindReport::Script { .. }) => {
                    eprint_line(&report.notice());
                    let next = Box::pin(self.start_as_script(rendezvous)).await;
                    if let Some(name) = &name {
                        discard_if_untrained(&runs_dir.join(name));
                    }
                    attempt = next?;
                }
                Attempt::Reported(KindReport::Run(report)) => {
                    return Box::pin(self.start_again(report, rendezvous)).await;
                }
            }
        }
    }

    async fn start_as_run(
        &mut self,
        name: &str,
        rendezvous: Option<&Rendezvous>,
    ) -> Result<Attempt, Failure> {
        let runs_dir = self.options.local.runs_dir(true)?;
        let file = self.expect_report(&runs_dir.join(name))?;
        self.has_default_shards = self.has_stored_default_mark(name)?;
        let job = self.job_with_shards(name, None, rendezvous)?;
        self.has_default_shards = false;
        Ok(attempt(job, &file).await)
    }

    /// Whether the job has `MUSTER_DEFAULT_SHARDS` among its variables, because it was first started
    /// as a torchrun script. Leaving it out would count as a changed setting.
    fn has_stored_default_mark(&self, name: &str) -> Result<bool, Failure> {
        let saved = saved_settings(&self.options.local.runs_dir(true)?, name);
        Ok(!self.options.is_fresh
            && saved.is_some_and(|it| it.contains_key(keys::program::VARIABLES.path())))
    }

    async fn start_as_script(
        &mut self,
        rendezvous: Option<&Rendezvous>,
    ) -> Result<Attempt, Failure> {
        self.options.program.check_for_script()?;
        if self.options.checkpoint_every.is_some() {
            eprint_line(&warning!(
                Unknowable,
                "unless the program trains with muster.Run, --checkpoint-every has no effect, and \
                 the program must save its own checkpoints"
            ));
        }
        let name = self.name(false)?;
        let file = self.expect_report(&self.options.local.runs_dir(false)?.join(&name))?;
        if self.options.program.stays_script() {
            self.node.shards_file = None;
        }
        let mut ranks = self.ranks;
        let is_per_gpu = matches!(self.request, NumRanks::Gpus | NumRanks::Auto);
        if is_per_gpu && self.demand == GpuDemand::Required && self.node.index.is_none() {
            // The user asked for no particular size, so the script continues without a faulty GPU.
            ranks.min = 1;
        }
        let job = self.job(&name, ranks, RequestedKind::Script, rendezvous)?;
        // Other runs may have the GPUs while the script chooses its own.
        let releases_gpus = job.gpus.is_empty() && rendezvous.is_none();
        if releases_gpus {
            self.pool = GpuPool::default();
        }
        let attempt = tokio::select! {
            attempt = attempt(job, &file) => attempt,
            Some(failure) = async { Some(rendezvous?.wait_for_too_few_nodes().await) } => return Err(failure),
        };
        if releases_gpus && matches!(attempt, Attempt::Reported(_)) {
            self.pool = find_gpus(self.options.device, self.request, None).await;
        }
        Ok(attempt)
    }

    /// Runs a program that was started as a torchrun script, but trains with `muster.Run`.
    async fn start_again(&mut self, report: RunReport, rendezvous: Option<&Rendezvous>) -> Outcome {
        let name = self.name(true)?;
        let runs_dir = self.options.local.runs_dir(true)?;
        let mut num_shards = report.num_shards;
        // The default follows the batch size, which may change when a job resumes.
        if report.is_default && !self.options.is_fresh {
            num_shards = saved_shards(&runs_dir, &name).or(num_shards);
        }
        self.has_default_shards = match num_shards {
            Some(_) => report.is_default,
            None => self.has_stored_default_mark(&name)?,
        };
        let corrected = RunReport {
            num_shards,
            ..report
        };
        eprint_line(&KindReport::Run(corrected).notice());
        if !report.has_process_group {
            self.node.shards_file = None;
            let job = self.job_with_shards(&name, num_shards, rendezvous)?;
            return local_run::run(job).await;
        }
        // The program may create its process group only if it finds torchrun's variables.
        let file = self.expect_report(&runs_dir.join(&name))?;
        let job = self.job_with_shards(&name, num_shards, rendezvous)?;
        match attempt(job, &file).await {
            Attempt::Ended(outcome) => outcome,
            Attempt::Reported(_) => {
                discard_if_untrained(&runs_dir.join(&name));
                Err(Failure::bad_input(
                    "the program calls both init_process_group and muster.Run; Muster averages \
                     the gradients itself, so remove init_process_group and \
                     DistributedDataParallel, or pass --group-size, and data_mesh to muster.Run, \
                     if the program shards its model or needs collectives in its step",
                ))
            }
        }
    }

    fn job_with_shards<'r>(
        &self,
        name: &str,
        shards: Option<u32>,
        rendezvous: Option<&'r Rendezvous>,
    ) -> Result<LocalJob<'r>, Failure> {
        if self.has_local_rank_macro() {
            return Err(Failure::bad_input(format!(
                "{LOCAL_RANK_MACRO} is not available with muster.Run, whose ranks are renumbered \
                 while they run; remove it from the arguments"
            )));
        }
        if self.node.log_files.is_some() {
            eprint_line("note: --log-dir, --redirects and --tee have no effect with muster.Run");
        }
        let ranks = shards.map_or(Ok(self.ranks), |shards| self.ranks_with_work(shards))?;
        let program = &self.options.program;
        let kind = program.kind_with_shards(self.options.groups, shards);
        self.job(name, ranks, kind, rendezvous)
    }

    /// Returns the requested ranks, without those that would have no shard.
    fn ranks_with_work(&self, shards: u32) -> Result<Ranks, Failure> {
        let mut ranks = self.ranks;
        if ranks.min > shards && self.has_default_shards {
            eprint_line(&warning!(
                Speed,
                "using only {shards} of the {} ranks, because each needs a shard; to give \
                 the others work, use a larger global batch with more accumulated batches",
                ranks.min
            ));
            ranks.min = shards;
        }
        let max_ranks = (self.options.groups).map_or(shards, |groups| groups.max_ranks(shards));
        if ranks.min > max_ranks {
            return Err(Failure::bad_input(format!(
                "{} ranks are more than the {shards} shards, and each rank needs a shard; start \
                 fewer ranks, or raise --shards",
                ranks.min
            )));
        }
        ranks.max = ranks.max.min(max_ranks);
        Ok(ranks)
    }

    fn has_local_rank_macro(&self) -> bool {
        self.node
            .command
            .iter()
            .any(|word| word.contains(LOCAL_RANK_MACRO))
    }

    /// Chooses the file in a job's directory to which the next program may write its report.
    fn expect_report(&mut self, folder: &Path) -> Result<PathBuf, Failure> {
        let file = folder.join(format!("shards-{}.json", secret()?));
        self.node.shards_file = Some(file.clone());
        Ok(file)
    }
}

/// Runs a job until it ends or a rank reports in `file`. Dropping the job kills its processes.
async fn attempt(job: LocalJob<'_>, file: &Path) -> Attempt {
    let mut job = Box::pin(local_run::run(job));
    let start = Instant::now();
    loop {
        let pause = next_pause(POLL_INTERVAL, start.elapsed());
        if let Ok(outcome) = tokio::time::timeout(pause, &mut job).await {
            return Attempt::Ended(outcome);
        }
        if let Some(report) = KindReport::take(file) {
            return Attempt::Reported(report);
        }
    }
}
