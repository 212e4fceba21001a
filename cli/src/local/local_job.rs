//! A job that was checked, and is to run on this machine: its folder and its lock, the run before, and the end of all
//! children. What happens from the first child to the job's end is in [`super::run`].

use std::path::{Path, PathBuf};

use clap::Args;
use muster_cluster::plan::Timeouts;
use muster_data::DataSpec;

use super::output::Output;
use super::previous_run::PreviousRun;
use super::run::Run;
use crate::arguments::state_folder;
use crate::failure::{Failure, Outcome};
use crate::jobfile::JobRequest;
use crate::local::tasks::Meeting;
use crate::local::{END_TIMEOUT, Signals, Supervisor, lock, num_before};
use crate::render::output::eprint_line;
use crate::render::report::{EventFormatter, OutputFormat, Reporter};

/// What every command takes that runs a job on this machine.
#[derive(Debug, Args)]
pub(crate) struct LocalOptions {
    /// A rank from which nothing comes for so long is missed, and the others go on without it: for
    /// machines on which processes stand still for long
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().detect_ms, value_parser = clap::value_parser!(u64).range(200..=20_000))]
    detect_ms: u64,
    /// Where jobs keep their state and, unless the job says otherwise, their checkpoints
    /// [default: muster in the XDG state folder]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    /// Other machines that take part, as ssh calls them: each gets its share of the ranks. They share
    /// the state folder, the data and the program, and muster is at the same path
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Print every event as one line of JSON, and nothing else
    #[arg(long)]
    json: bool,
    /// End when standard input does; for runs that another command has started
    #[arg(long, hide = true)]
    tree: bool,
}

impl LocalOptions {
    /// The folder that `--state` or the environment names.
    pub(crate) fn state(&self) -> Option<&Path> {
        self.state.as_deref()
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Gives them to another run on this machine.
    pub(crate) fn pass_on(&self, command: &mut std::process::Command) {
        command.arg(format!("--detect-ms={}", self.detect_ms));
        if let Some(state) = &self.state {
            command.arg("--state").arg(state);
        }
    }

    /// Further machines.
    pub(crate) fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// The folder that has a state folder for each job. Programs that keep their state themselves are apart: of their
    /// runs nothing is kept, and a job of the same name loses no steps by them.
    pub(crate) fn runs(&self, has_steps: bool) -> Result<PathBuf, Failure> {
        let folder = state_folder(self.state.as_deref())?;
        Ok(folder.join(if has_steps { "train" } else { "run" }))
    }
}

/// A job, and how it is to run here.
pub(crate) struct LocalJob<'a> {
    pub(crate) prepared: JobRequest,
    pub(crate) options: LocalOptions,
    /// The option that gives the job another name.
    pub(crate) name_option: &'static str,
    /// How many processes it has on this machine, spares included; a worker for each.
    pub(crate) workers: u32,
    /// The GPU of each worker; empty where ranks compute on processors.
    pub(crate) gpus: Vec<u32>,
    pub(crate) shares_gpus: bool,
    /// With how many threads each rank computes.
    pub(crate) threads: usize,
    /// How many coordinators; `None`: as many as before, or one.
    pub(crate) coordinators: Option<u32>,
    /// Of which ranks of a program the output is shown; empty: of all.
    pub(crate) shown_ranks: Vec<u32>,
    /// Warnings for the user, one line each.
    pub(crate) warnings: Vec<String>,
    /// The other machines of an allocation.
    pub(crate) meeting: Option<&'a Meeting>,
}

impl LocalJob<'_> {
    /// Runs the job to its end, and leaves no process behind.
    pub(crate) async fn run(self) -> Outcome {
        if self.options.tree {
            muster_rank::end_with_the_tree()?;
        }
        let prepared = &self.prepared;
        let has_steps = prepared.job.spec.restarts.is_none();
        let folder = self.options.runs(has_steps)?;
        let folder = folder.join(prepared.job.spec.name.to_string());
        let checkpoints = prepared.job.spec.checkpoint.folder.clone();
        let checkpoints = checkpoints.unwrap_or_else(|| folder.join("checkpoints"));
        muster_job::check_checkpoint_folder(&checkpoints)?;
        let otherwise = format!(", or a name of its own with {}", self.name_option);
        let _lock = lock(&folder, &otherwise)?;

        let mut signals = Signals::new()?;
        for warning in &self.warnings {
            eprint_line(&format!("warning: {warning}"));
        }
        let reporter = self.reporter();
        let (num_coordinators, previous) = self.previous(&folder)?;
        prepared.claim_state_folder(&folder);
        if prepared.is_fresh && previous.is_some() {
            reporter.say("starts over; the last run is kept until this one has a checkpoint");
        }
        let mut supervisor = Supervisor::new(END_TIMEOUT)?;
        let shows_output = prepared.job.is_program() && !self.options.json;
        let mut run = Run {
            prepared,
            folder: &folder,
            workers: self.workers,
            gpus: &self.gpus,
            shares_gpus: self.shares_gpus,
            detect_ms: self.options.detect_ms,
            coordinators: self.coordinators.unwrap_or(num_coordinators),
            meeting: self.meeting,
            threads: self.threads,
            reporter,
            output: shows_output
                .then(|| Output::new(prepared.job.spec.workers.max > 1, self.shown_ranks.clone())),
            last: None,
            previous,
            removal: None,
            has_stepped: false,
            ends_at_once: false,
        };
        let outcome = run.until_the_end(&mut supervisor, &mut signals).await;
        if run.ends_at_once {
            // The second request does not wait: children are killed as this process ends.
            return outcome;
        }
        if let Some(meeting) = self.meeting {
            // Before the coordinators end: what the others' workers have to say counts.
            tokio::select! {
                () = meeting.end(&outcome) => {}
                () = signals.immediate() => return outcome,
            }
        }
        if let Some(output) = run.output.take() {
            let failure = run.failure();
            // Behind the end of all workers, every line of their ranks is at the coordinator.
            tokio::select! {
                () = supervisor.end_workers() => output.finish(failure).await,
                () = signals.immediate() => return outcome,
            }
            if let Some((event, json)) = run.last.take() {
                run.reporter.event(&event, &json);
            }
        }
        tokio::select! {
            () = supervisor.end() => {}
            () = signals.immediate() => return outcome,
        }
        if let Some(removal) = run.removal.take() {
            // The removal has reported what it could not remove; the next run removes what is left.
            tokio::select! {
                _ = removal => {}
                () = signals.immediate() => {}
            }
        }
        if let Some(previous) = run
            .previous
            .take_if(|_| prepared.is_fresh && !run.has_stepped)
        {
            previous.restore()?;
            run.reporter
                .say("no step was made; the run before is there again");
        }
        outcome
    }

    fn reporter(&self) -> Reporter {
        let format = match self.options.json {
            true => OutputFormat::Json,
            // A program's own lines go between the remarks.
            false if self.prepared.job.is_program() => OutputFormat::Lines,
            false => OutputFormat::for_people(),
        };
        let data = DataSpec::of(&self.prepared.job.spec.work.table);
        let formatter = match self.prepared.job.spec.restarts {
            Some(_) => EventFormatter::of_program(),
            None => EventFormatter::with_classes(data.map_or(0, |data| data.num_classes)),
        };
        let has = |key| self.prepared.job.spec.work.table.get(key).is_some();
        Reporter::new(
            format,
            formatter.sparing(has("train.best") || has("train.patience")),
        )
    }

    /// How many coordinators the folder's last run had, and the run that this one replaces.
    fn previous(&self, folder: &Path) -> Result<(u32, Option<PreviousRun>), Failure> {
        if self.prepared.job.spec.restarts.is_some() {
            let number = num_before(folder);
            // Nothing goes on from it.
            PreviousRun::discard(folder)?;
            return Ok((number, None));
        }
        if self.prepared.is_fresh {
            return Ok((num_before(folder), PreviousRun::set_aside(folder)?));
        }
        // A run that is restored may have had another number of coordinators.
        let previous = PreviousRun::still_kept(folder)?;
        Ok((num_before(folder), previous))
    }
}
