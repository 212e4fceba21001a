//! The command-line side of job preparation: shared options, default job names, and progress
//! output. The checks themselves are in `muster-job`.

pub(crate) mod destination;
pub(crate) mod image;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Args;
use muster_cluster::job::spec::WorkersSpec;
use muster_cluster::job::{Override, keys};
use muster_job::{JobFile, PreparedJob, model_at_path, read_text};
use muster_runs::project::claim::Claim;
use muster_runs::request::JobRequest;
use muster_runs::request::earlier::EarlierRun;
use muster_runs::request::snapshot::SnapshotOptions;

use self::destination::Destination;
use crate::arguments::{heading, parse_checkpoint_interval, parse_size};
use crate::failure::Failure;
use crate::job_handle::{JobLookup, locate_model};
use crate::render::output::eprint_line;

/// The job options that both `train` and `submit` take.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct JobArguments {
    /// The job file; `muster job-reference` lists its keys
    #[arg(value_name = "JOB.toml")]
    pub(crate) file: PathBuf,
    /// Override a job file key, such as train.seed=7; may be repeated. Several values, such as
    /// train.seed=1,2,3, start a hyperparameter sweep with one job per combination
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Discard any earlier run with this name and start over
    #[arg(long)]
    pub(crate) fresh: bool,
    /// For a finished job: keep its weights whatever has changed, and run the code after a
    /// program's loop again
    #[arg(long, conflicts_with = "fresh")]
    pub(crate) rerun: bool,
    /// Continue the job with this name even if it was started from another folder or machine
    #[arg(long)]
    pub(crate) take_over: bool,
    /// The checkpoint interval, in steps (500) or time (10m); overrides the job file [default: 5m,
    /// or the interval that a resumed job had]
    #[arg(long, value_name = "INTERVAL", value_parser = parse_checkpoint_interval)]
    pub(crate) checkpoint_every: Option<String>,
    /// Size limit for a local data.source or model.from that is sent to other machines. A larger
    /// one must already exist on them [default: 1GB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) max_data_size: Option<u64>,
    /// Take model.from from a local run, even if a cluster has a job with the same name
    #[arg(long)]
    pub(crate) local: bool,
    /// The locations searched for the job named in `model.from`.
    #[arg(skip)]
    pub(crate) lookup: JobLookup,
    /// The keys that other options set. They take precedence over `--set`.
    #[arg(skip)]
    pub(crate) flags: Vec<Override>,
    /// Whether the job runs on a cluster of its own, where it has no queue to wait in.
    #[arg(skip)]
    pub(crate) is_standalone: bool,
    /// The cluster to which the job is submitted, if any.
    #[arg(skip)]
    pub(crate) destination: Option<Destination>,
    /// The job's index in its array, if any.
    #[arg(skip)]
    pub(crate) array_index: Option<u32>,
    /// The text of a job that has no file.
    #[arg(skip)]
    pub(crate) generated: Option<String>,
    /// The text to use in place of the file's.
    #[arg(skip)]
    pub(crate) edited: Option<String>,
}

/// The options of the commands that send a program's folder to other machines.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct SnapshotArguments {
    /// Size limit for the snapshot of a program's folder, which is sent to the other machines. A
    /// larger folder must already exist on each of them
    #[arg(id = "max_snapshot", long = "max-snapshot", value_name = "SIZE", default_value = "100MB", env = "MUSTER_MAX_SNAPSHOT", value_parser = parse_snapshot_limit, help_heading = heading::MACHINES)]
    pub(crate) options: SnapshotOptions,
}

fn parse_snapshot_limit(text: &str) -> Result<SnapshotOptions, String> {
    parse_size(text).map(SnapshotOptions::with_limit)
}

/// The location that error messages give for a generated job.
const COMMAND_LINE: &str = "the command line";

impl JobArguments {
    /// Replaces the job file with `text`, whose paths are relative to the current directory.
    pub(crate) fn use_generated(&mut self, text: String) {
        self.file = COMMAND_LINE.into();
        self.generated = Some(text);
    }

    /// Whether the user has passed a script in place of the job file.
    pub(crate) fn is_script(&self) -> bool {
        self.file
            .extension()
            .is_some_and(|it| it == "py" || it == "sh")
    }

    /// Returns the text of the job.
    pub(crate) fn text(&self) -> Result<String, Failure> {
        match self.generated.as_ref().or(self.edited.as_ref()) {
            Some(text) => Ok(text.clone()),
            None => Ok(read_text(&self.file)?),
        }
    }

    /// Returns the name of the job with these `--set` values.
    pub(crate) fn name(&self, set: &[String], runs_dir: &Path) -> Result<String, Failure> {
        let Some(text) = &self.generated else {
            return job_name_from_file(&self.file, set, runs_dir);
        };
        let file = JobFile::parse(text, COMMAND_LINE, Path::new("/"), "", &overrides(set)?)?;
        Ok(file.name().to_owned())
    }
}

/// Reads and validates a job, and prints any notices about it. The `workers` callback receives the
/// job's `[workers]` settings, and may return a new maximum number of ranks.
pub(crate) fn prepare(
    arguments: &JobArguments,
    workers: impl FnOnce(&WorkersSpec) -> Result<Option<u32>, Failure>,
) -> Result<JobRequest, Failure> {
    prepare_local(arguments, Path::new(""), |spec, _| workers(spec))
}

/// Like [`prepare`], for a run on this machine. `runs_dir` contains a state folder for each job. An
/// unnamed job is named after its file's folder, unless a job from another file has that name.
/// The second argument of `workers` is whether the job runs a user's program.
pub(crate) fn prepare_local(
    arguments: &JobArguments,
    runs_dir: &Path,
    workers: impl FnOnce(&WorkersSpec, bool) -> Result<Option<u32>, Failure>,
) -> Result<JobRequest, Failure> {
    let text = arguments.text()?;
    let is_program = muster_program::jobs::is_program(&text);
    let request = prepare_text(&text, arguments, runs_dir, |spec| workers(spec, is_program))?;
    for notice in &request.job.notices {
        eprint_line(notice);
    }
    Ok(request)
}

/// Like [`prepare_local`], but takes the job file's text, so the file need not exist. Prints no
/// notices.
pub(crate) fn prepare_text(
    text: &str,
    arguments: &JobArguments,
    runs_dir: &Path,
    workers: impl FnOnce(&WorkersSpec) -> Result<Option<u32>, Failure>,
) -> Result<JobRequest, Failure> {
    let origin = std::path::absolute(&arguments.file)?;
    let mut claim = Claim::of_job_file(&origin);
    let preferred = claim.default_name_of_file(&origin, Path::new("")).name;
    let taken_names = if arguments.take_over {
        Path::new("")
    } else {
        runs_dir
    };
    let default = claim.default_name_of_file(&origin, taken_names);
    let name = default.name;
    let base_dir = origin.parent().unwrap_or(Path::new("/"));
    let display_path = arguments.file.display().to_string();
    let mut overrides = [overrides(&arguments.set)?, arguments.flags.clone()].concat();
    if let Some(interval) = &arguments.checkpoint_every {
        overrides.push(Override::for_flag(
            "--checkpoint-every",
            keys::checkpoint::EVERY,
            interval,
        ));
    }
    let mut file = JobFile::parse(text, &display_path, base_dir, &name, &overrides)?;
    if arguments.is_standalone {
        file.ignore_queue();
    }
    let is_named = JobFile::parse(text, &display_path, base_dir, "", &overrides)
        .is_ok_and(|unnamed| !unnamed.name().is_empty());
    let name_owner = default.taken_by.filter(|_| !is_named);
    claim.alias = (!is_named && name != preferred).then_some(preferred);
    let lookup = JobLookup {
        local: arguments.local,
        ..arguments.lookup.clone()
    };
    let mut checked =
        file.check(|name, path| locate_model(&lookup, name, path).map_err(|failure| failure.text))?;
    if let Some(max) = workers(checked.workers())? {
        checked.set_max_ranks(max)?;
    }
    muster_data::set_progress_listener(print_progress);
    let earlier = EarlierRun {
        job: &checked,
        project: (!arguments.take_over).then_some(&claim.project),
        is_named,
        array_index: arguments.array_index,
    };
    let mut job = prepare_or_resume(&earlier, arguments, runs_dir)?;
    if arguments.is_standalone {
        image::check_local_runtime(&job.spec)?;
    }
    if let Some(other) = name_owner {
        let other = other.display();
        let notice = format!("using job name {name}, because the default name is taken by {other}");
        job.notices.insert(0, notice);
    }
    if arguments.generated.is_some() {
        let command = job.spec.table().strings(keys::program::COMMAND);
        claim = Claim::of_command(base_dir, &command.unwrap_or_default());
    }
    Ok(JobRequest {
        job,
        is_fresh: arguments.fresh,
        reruns: arguments.rerun,
        snapshot: None,
        branch: None,
        claim,
        takes_over: arguments.take_over,
        is_named,
        max_data_bytes: arguments.max_data_size,
    })
}

/// Prepares a job, with the parser and the encoding of the run that it continues.
fn prepare_or_resume(
    earlier: &EarlierRun<'_>,
    arguments: &JobArguments,
    runs_dir: &Path,
) -> Result<PreparedJob, Failure> {
    let prepare = || earlier.job.clone().prepare().map_err(Failure::from);
    if earlier.job.has_default_parser() {
        return match resume(earlier, arguments, runs_dir) {
            Ok(Some(job)) => Ok(job),
            Ok(None) => prepare(),
            // An error in the job comes before one of its cluster.
            Err(failure) => prepare().and(Err(failure)),
        };
    }
    match prepare() {
        Err(failure) if earlier.job.has_default_encoding() => {
            let resumed = resume(earlier, arguments, runs_dir);
            resumed.ok().flatten().ok_or(failure)
        }
        prepared => prepared,
    }
}

/// Prepares a job that needs the data settings of its earlier run. Returns `None` for any other.
fn resume(
    earlier: &EarlierRun<'_>,
    arguments: &JobArguments,
    runs_dir: &Path,
) -> Result<Option<PreparedJob>, Failure> {
    if arguments.fresh {
        return Ok(None);
    }
    if let Some(destination) = &arguments.destination {
        return destination.resume(earlier);
    }
    if runs_dir.as_os_str().is_empty() {
        return Ok(None);
    }
    muster_local::local_job::undo_aborted_restart(&runs_dir.join(earlier.job.spec().name.as_str()));
    earlier.resume_locally(runs_dir)
}

/// Validates the job that `muster run` generated for a program. The program runs in `folder`.
pub(crate) fn prepare_program(
    text: &str,
    name: &str,
    folder: &Path,
    set: &[String],
) -> Result<JobRequest, Failure> {
    let file = JobFile::parse(text, COMMAND_LINE, folder, name, &overrides(set)?)?;
    let job = file.check(model_at_path)?.prepare()?;
    image::check_local_runtime(&job.spec)?;
    job.notices.iter().for_each(|notice| eprint_line(notice));
    let command = job.spec.table().strings(keys::program::COMMAND);
    Ok(JobRequest {
        claim: Claim::of_command(folder, &command.unwrap_or_default()),
        job,
        is_fresh: false,
        reruns: false,
        snapshot: None,
        branch: None,
        takes_over: false,
        is_named: true,
        max_data_bytes: None,
    })
}

/// Returns the name of the job in `file` with these `--set` values.
pub(crate) fn job_name_from_file(
    file: &Path,
    set: &[String],
    runs_dir: &Path,
) -> Result<String, Failure> {
    // The claim hashes the file, which may be far too large.
    read_text(file)?;
    let path = std::path::absolute(file)?;
    let name = Claim::of_job_file(&path)
        .default_name_of_file(&path, runs_dir)
        .name;
    Ok(JobFile::read(file, &name, &overrides(set)?)?
        .name()
        .to_owned())
}

/// Reads the values of `--secret` from the environment.
pub(crate) fn read_secrets(names: &[String]) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
    let secrets = names.iter().map(|name| {
        if let Some((name, _)) = name.split_once('=') {
            return Err(Failure::bad_input(format!(
                "--secret {name}=...: other users can see a command line; export {name}, and \
                     pass only its name"
            )));
        }
        let value = std::env::var_os(name).filter(|value| !value.is_empty());
        let value = value.ok_or_else(|| {
            Failure::bad_input(format!(
                "--secret {name}: this variable is not set, or is empty; export it first"
            ))
        })?;
        Ok((name.clone(), value.into_vec()))
    });
    secrets.collect()
}

fn overrides(set: &[String]) -> Result<Vec<Override>, Failure> {
    Ok(set
        .iter()
        .map(|text| Override::parse(text))
        .collect::<Result<_, _>>()?)
}

/// The interval between progress lines while reading a large file. The first line is delayed by the
/// same amount.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Prints the progress of reading a large file.
fn print_progress(file: &Path, done: u64, total: u64) {
    static LAST_PRINTED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST_PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    if last.get_or_insert_with(Instant::now).elapsed() < PROGRESS_INTERVAL {
        return;
    }
    *last = Some(Instant::now());
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let percent = done.saturating_mul(100) / total.max(1);
    eprint_line(&format!("reading {}: {percent} %", name.escape_debug()));
}

#[cfg(test)]
mod tests;
