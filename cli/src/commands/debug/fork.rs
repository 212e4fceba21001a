//! `muster fork`: starts a new job from another job's state at a step.

use clap::Args;
use muster_cluster::error_chain;
use muster_cluster::job::spec::StopSpec;
use muster_cluster::job::{JobSpec, Override, keys};
use muster_job::checkpoint;
use muster_program::jobs::{quoted, string_array};
use muster_proto::v1;
use muster_runs::branch::Source;
use muster_runs::branch::copy::{self, Original};
use muster_runs::lock::is_in_use;
use muster_runs::name_use::{NameUse, login_name};
use muster_runs::past_runs;

use super::launch::Options;
use crate::failure::{Failure, Outcome};
use crate::job_handle::Intent;

/// Start a new job from another job's state at a step
#[derive(Debug, Args)]
#[command(
    after_help = "The new job gets its own copy of the checkpoint, and the parent may keep running. \
         Without changes, both end with the same weights. Changes apply after the step: if it has \
         no checkpoint, this machine first replays the steps up to it. The fork of a local run \
         trains in this terminal.\n\nExamples: muster fork digits slow --step 400 --set \
         optimizer.learning_rate=0.001\n          \
         muster fork tune retry --step 400 -- --output_dir retry"
)]
pub(crate) struct Fork {
    /// The parent job's name
    job: String,
    /// The new job's name
    new: String,
    /// The last step to take from the parent
    #[arg(long)]
    step: u64,
    /// Override a job file key, such as optimizer.learning_rate=0.001; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Start from the checkpoint of this step that a rewind has abandoned
    #[arg(long)]
    abandoned: bool,
    /// Run a program's command unchanged, even though it may replace the parent's output files
    #[arg(long)]
    same_outputs: bool,
    #[command(flatten)]
    options: Options,
    /// Arguments to append to a program's command, such as another output folder
    #[arg(last = true)]
    arguments: Vec<String>,
}

impl Fork {
    pub(crate) async fn run(self) -> Outcome {
        let source = Box::pin(self.options.open(&self.job, self.step, Intent::Read)).await?;
        let start = if self.abandoned {
            Some(self.find_abandoned(&source.job.ledger)?)
        } else {
            source.checkpoint()?.cloned()
        };
        let overrides = self.set.iter().map(|text| Override::parse(text));
        let mut overrides: Vec<Override> = overrides.collect::<Result<_, _>>()?;
        overrides.push(Override::for_flag("NEW", "name", &quoted(&self.new)));
        let mut job = source.prepare(&overrides)?;
        if !self.arguments.is_empty() {
            let mut command = job
                .spec
                .table()
                .strings(keys::program::COMMAND)
                .map_err(|_| {
                    Failure::bad_input("a built-in model takes no arguments after --; use --set")
                })?;
            command.extend_from_slice(&self.arguments);
            job.set(&[Override::for_flag(
                "--",
                keys::program::COMMAND,
                &string_array(&command),
            )])?;
        }
        if matches!(job.spec.stop, StopSpec::Steps(last) if last < self.step) {
            let message = format!(
                "the fork would end before step {}; raise train.steps",
                self.step
            );
            return Err(Failure::bad_input(message));
        }
        let stored = Box::pin(with_stored_name(&source, &job.spec)).await?;
        let mut from_step = start.as_ref().map_or(0, |manifest| manifest.step);
        self.check_outputs(source.spec(), &job.spec)?;
        let gpus = self.options.allocate(&source, &mut job)?;

        let mut original = start.map(Original::Saved);
        if source.needs_replay(from_step, &job.spec) {
            original = Some(Original::Replayed);
            from_step = self.step;
        } else if !self.abandoned {
            Box::pin(source.check_repeatable(from_step)).await?;
        }
        let copy = match original {
            Some(original) => Some(Box::pin(copy::prepare(&source, &stored, original)).await?),
            None => None,
        };
        Box::pin(self.options.launch(&source, job, gpus, from_step, copy)).await
    }

    /// Returns the most recently abandoned checkpoint of the step.
    fn find_abandoned(&self, ledger: &v1::LedgerReply) -> Result<v1::Manifest, Failure> {
        let name = &self.job;
        let step = self.step;
        let mut abandoned = ledger.branches.iter().flat_map(|record| &record.abandoned);
        abandoned
            .rfind(|it| it.step == step)
            .cloned()
            .ok_or_else(|| {
                Failure::bad_input(format!(
                    "job {name} has abandoned no checkpoint of step {step}; `muster ledger {name}` \
                 lists them"
                ))
            })
    }

    /// Refuses a program that has no way to choose other output files than its parent.
    fn check_outputs(&self, parent: &JobSpec, fork: &JobSpec) -> Result<(), Failure> {
        let name = &self.job;
        let keys = [
            keys::program::COMMAND.path(),
            keys::program::FOLDER.path(),
            keys::program::VARIABLES.path(),
        ];
        if !fork.is_program() || self.same_outputs {
            return Ok(());
        }
        if keys
            .iter()
            .all(|key| parent.table().get(key) == fork.table().get(key))
        {
            return Err(Failure::bad_input(format!(
                "the fork would run the same command in the same folder as job {name}, and \
                 overwrite the files that it saves; append arguments that select other files, \
                 such as `-- --output_dir {}`, or pass --same-outputs",
                self.new
            )));
        }
        Ok(())
    }
}

/// Returns the fork with the name under which its checkpoint is stored. Rejects the name of one of
/// the user's jobs, even one of which only checkpoints remain.
async fn with_stored_name(source: &Source, fork: &JobSpec) -> Result<JobSpec, Failure> {
    let mut stored = fork.clone();
    let name = fork.name.as_str();
    let taken = |place: &str| {
        Failure::bad_input(format!(
            "job {name} already {place}; give the fork another name"
        ))
    };
    let exists = match source.cluster() {
        Some(client) => match NameUse::find(client, name).await? {
            NameUse::Own(_) => true,
            NameUse::Taken => {
                let user = login_name(client).await?.unwrap_or_default();
                stored.name = fork.name.with_user(&user).ok_or_else(|| taken("exists"))?;
                false
            }
            NameUse::Free => false,
        },
        None => {
            is_in_use(&source.runs_dir.join(name))
                || past_runs::events_in(&source.runs_dir.join(name), name).is_some()
        }
    };
    if exists {
        return Err(taken("exists"));
    }
    let Some(root) = copy::root(source, fork) else {
        return Ok(stored);
    };
    match checkpoint::newest(&root, Some(&stored.name), |it| it.job == stored.name) {
        Ok(None) => Ok(stored),
        Ok(Some(_)) => Err(taken(&format!("has checkpoints in {}", root.display()))),
        Err(error) => Err(Failure::bad_input(error_chain(&error))),
    }
}
