//! Starts the program of `muster run` as a `muster.Run` program or as a torchrun script.
//!
//! Without `--shards`, its code decides. If the running program then reports that it is of the other
//! kind, its job is discarded, and it starts again with a notice. See ADR 59.

use std::path::{Path, PathBuf};

use muster_cluster::job::variables;
use muster_program::launch::hint::Prediction;
use muster_program::launch::relaunch::{KindReport, POLL_INTERVAL, RunReport};
use muster_program::node::LOCAL_RANK_MACRO;

use super::super::devices::{GpuDemand, find_gpus};
use super::super::groups;
use super::super::ranks::{NumRanks, Ranks};
use super::Launch;
use crate::failure::{Failure, Outcome};
use crate::local::gpu_pool::GpuPool;
use crate::local::is_in_use;
use crate::local::local_job::{LocalJob, discard_if_untrained};
use crate::local::past_runs::{saved_settings, saved_shards};
use crate::local::tasks::Rendezvous;
use crate::render::output::eprint_line;
use crate::startup::secret;

/// The way in which a job starts its program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The program gets torchrun's variables, and manages its own state.
    Script,
    /// The program trains with `muster.Run`, and chooses the number of shards.
    Run,
    RunWithShards(u32),
}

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
        if options.program.adapt {
            let name = self.name(true)?;
            let saved = saved_shards(&runs_dir, &name).filter(|_| !options.is_fresh);
            let shards = self.choose_adapted_shards(saved)?;
            return self.run_with_shards(&name, shards, rendezvous).await;
        }
        if let Some(spec) = options.groups {
            let name = self.name(true)?;
            let saved = saved_shards(&runs_dir, &name).filter(|_| !options.is_fresh);
            let shards =
                groups::choose_shards(spec, &mut self.ranks, options.program.shards, saved)?;
            return self.run_with_shards(&name, shards, rendezvous).await;
        }
        if let Some(shards) = options.program.shards {
            let name = self.name(true)?;
            return self.run_with_shards(&name, shards, rendezvous).await;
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
                Attempt::Reported(KindReport::Script { reason }) => {
                    eprint_line(&format!(
                        "{reason}; starting the program again as a torchrun script, as --torchrun does"
                    ));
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

    /// Returns the number of ranks or replica groups whose global batch an adapted job has, and
    /// leaves out any ranks beyond the `saved` number.
    fn choose_adapted_shards(&mut self, saved: Option<u32>) -> Result<u32, Failure> {
        let requested = self.options.program.shards;
        let group_size = self.options.groups.map_or(1, |groups| groups.size);
        let num_replicas = self.ranks.max.div_ceil(group_size);
        let shards = requested.or(saved).unwrap_or(num_replicas);
        if requested.is_none() && num_replicas > shards {
            let max_ranks = shards * group_size;
            eprint_line(&format!(
                "warning: using only {max_ranks} of the {} ranks, because the job keeps the global \
                 batch of its first launch; to use them all, start over with --fresh",
                self.ranks.max
            ));
            self.ranks.max = max_ranks;
            self.ranks.min = self.ranks.min.min(max_ranks);
        }
        match self.options.groups {
            Some(spec) => groups::choose_shards(spec, &mut self.ranks, Some(shards), saved),
            None => Ok(shards),
        }
    }

    async fn start_as_run(
        &mut self,
        name: &str,
        rendezvous: Option<&Rendezvous>,
    ) -> Result<Attempt, Failure> {
        let runs_dir = self.options.local.runs_dir(true)?;
        let file = self.expect_report(&runs_dir.join(name))?;
        // A job that was first started as a torchrun script has `MUSTER_DEFAULT_SHARDS` among its
        // variables. Leaving it out would count as a changed setting.
        let saved = saved_settings(&runs_dir, name).filter(|_| !self.options.is_fresh);
        self.has_default_shards = saved.is_some_and(|it| it.contains_key(variables::KEY));
        let job = self.managed_job(name, self.ranks, Kind::Run, rendezvous)?;
        self.has_default_shards = false;
        Ok(attempt(job, &file).await)
    }

    async fn start_as_script(
        &mut self,
        rendezvous: Option<&Rendezvous>,
    ) -> Result<Attempt, Failure> {
        if self.options.checkpoint_every.is_some() {
            eprint_line(
                "warning: unless the program trains with muster.Run, --checkpoint-every has no \
                 effect, and the program must save its own checkpoints",
            );
        }
        let name = self.name(false)?;
        let file = self.expect_report(&self.options.local.runs_dir(false)?.join(&name))?;
        if self.options.program.torchrun {
            self.node.shards_file = None;
        }
        let mut ranks = self.ranks;
        let is_per_gpu = matches!(self.request, NumRanks::Gpus | NumRanks::Auto);
        if is_per_gpu && self.demand == GpuDemand::Required && self.node.index.is_none() {
            // The user asked for no particular size, so the script continues without a faulty GPU.
            ranks.min = 1;
        }
        let job = self.job(&name, ranks, Kind::Script, rendezvous)?;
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
        self.node.shards_file = None;
        if report.has_process_group {
            return Err(Failure::bad_input(
                "the program calls both init_process_group and muster.Run; Muster averages \
                 the gradients itself, so remove init_process_group and DistributedDataParallel, \
                 or pass --group-size if the program shards its model",
            ));
        }
        let name = self.name(true)?;
        let mut shards = report.num_shards;
        // The default follows the batch size, which may change when a job resumes.
        if report.is_default && !self.options.is_fresh {
            shards = saved_shards(&self.options.local.runs_dir(true)?, &name).unwrap_or(shards);
        }
        self.has_default_shards = report.is_default;
        eprint_line(&format!(
            "the program was started as a torchrun script, but trains with muster.Run; starting it \
             again with --shards {shards}. Pass that option to start it only once"
        ));
        self.run_with_shards(&name, shards, rendezvous).await
    }

    async fn run_with_shards(
        &self,
        name: &str,
        shards: u32,
        rendezvous: Option<&Rendezvous>,
    ) -> Outcome {
        if self.has_local_rank_macro() {
            return Err(Failure::bad_input(format!(
                "{LOCAL_RANK_MACRO} is not available with muster.Run, whose ranks are renumbered \
                 while they run; remove it from the arguments"
            )));
        }
        let mut ranks = self.ranks;
        if ranks.min > shards && self.has_default_shards {
            eprint_line(&format!(
                "warning: using only {shards} of the {} ranks, because each needs a shard; to give \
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
        self.managed_job(name, ranks, Kind::RunWithShards(shards), rendezvous)?
            .run()
            .await
    }

    fn managed_job<'r>(
        &self,
        name: &str,
        mut ranks: Ranks,
        kind: Kind,
        rendezvous: Option<&'r Rendezvous>,
    ) -> Result<LocalJob<'r>, Failure> {
        if self.node.log_files.is_some() {
            eprint_line("note: --log-dir, --redirects and --tee have no effect with muster.Run");
        }
        // Any rank can compute any part of a step. The surviving ranks can therefore continue
        // without waiting for a replacement. The minimum is rounded up to a whole replica group.
        if !matches!(self.request, NumRanks::Range(..)) {
            ranks.min = 1;
        }
        self.job(name, ranks, kind, rendezvous)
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
    let mut job = Box::pin(job.run());
    loop {
        if let Ok(outcome) = tokio::time::timeout(POLL_INTERVAL, &mut job).await {
            return Attempt::Ended(outcome);
        }
        if let Some(report) = KindReport::read(file) {
            let _ = std::fs::remove_file(file);
            return Attempt::Reported(report);
        }
    }
}
