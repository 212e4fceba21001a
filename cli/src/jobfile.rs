//! From a job file and the command line to a job that can be submitted, with every complaint made
//! before anything is written or started.

mod data;
mod name;
mod start;

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use muster_cluster::command::Understand;
use muster_cluster::job::spec::WorkersSpec;
use muster_cluster::job::{self, JobDraft, JobSpec, Override, Schema};
use muster_program::jobs as programs;
use muster_proto::v1;

use crate::failure::Failure;
use crate::output::eprint_line;
use crate::runs::Places;
pub(crate) use data::image_shape;
pub(crate) use name::unclaimed;

/// The options about a job that both `train` and `submit` take.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct JobArguments {
    /// The job file; `muster job-reference` prints what it may say
    #[arg(value_name = "JOB.toml")]
    pub(crate) file: PathBuf,
    /// Replace a value of the job file, such as train.seed=7; may be repeated. Several values,
    /// such as train.seed=1,2,3, are as many jobs
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Start over, whatever was there under the job's name
    #[arg(long)]
    pub(crate) fresh: bool,
    /// Where the job that `model.from` names is looked for.
    #[arg(skip)]
    pub(crate) places: Places,
}

/// What the ranks of a job work on. Each has a language of its own for job files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Model,
    Program,
}

impl Work {
    fn of(text: &str) -> Self {
        match programs::is_program(text) {
            true => Self::Program,
            false => Self::Model,
        }
    }

    /// What a job file may say.
    fn schema(self) -> &'static Schema {
        match self {
            Self::Model => muster_models::schema(),
            Self::Program => programs::schema(),
        }
    }

    /// Understands a job file; `digest` is that of the data file, in hex, where there is one.
    fn check(self, draft: &JobDraft, base_dir: &Path, digest: &str) -> Result<JobSpec, job::Error> {
        match self {
            Self::Model => muster_models::check(draft, base_dir, digest),
            Self::Program => programs::check(draft, base_dir),
        }
    }
}

/// A job that was checked, and can be submitted.
#[derive(Debug)]
pub(crate) struct PreparedJob {
    pub(crate) draft: JobDraft,
    pub(crate) spec: JobSpec,
    /// Whether it starts over, whatever was there under its name.
    pub(crate) is_fresh: bool,
    work: Work,
    /// The absolute path of the job file; the folder where a program was started without one.
    file: PathBuf,
    /// The folder of the job file, from which relative paths in it begin.
    base_dir: PathBuf,
    /// BLAKE3 of the data file, in hex.
    digest: String,
    /// What a person should know of it, a sentence each.
    pub(crate) remarks: Vec<String>,
}

impl PreparedJob {
    /// Claims a state folder for this job file: an unnamed job of another file gets another folder.
    pub(crate) fn claim_state_folder(&self, state: &Path) {
        name::record(state, &self.file);
    }

    /// Whether its ranks run a program.
    pub(crate) fn is_program(&self) -> bool {
        self.work == Work::Program
    }

    /// Limits the job to so many processes, spares included, so that it waits for no others.
    pub(crate) fn limit_processes(&mut self, processes: u32) -> Result<(), Failure> {
        let ranks = self.spec.workers.max.min(processes);
        let spares = self.spec.workers.spares.min(processes - ranks);
        let set = numbers([("workers.max", ranks), ("workers.spares", spares)])?;
        let (text, file) = (self.text(), self.file.display().to_string());
        let (schema, name) = (self.work.schema(), self.spec.name.as_str());
        self.draft = JobDraft::parse(schema, &text, &file, name, &set)?;
        self.spec = self.work.check(&self.draft, &self.base_dir, &self.digest)?;
        Ok(())
    }

    /// The canonical text of the job, with all overrides.
    fn text(&self) -> String {
        self.draft.to_toml(self.work.schema())
    }

    /// The submission of this job.
    pub(crate) fn submit(&self) -> v1::Submit {
        v1::Submit {
            draft: self.text(),
            base_dir: self.base_dir.display().to_string(),
            data_digest: self.digest.clone(),
            owner: muster_client::user_name(),
            fresh: self.is_fresh,
            found: (!self.is_fresh)
                .then(|| muster_rank::found(&self.spec, &self.base_dir))
                .flatten(),
            ..v1::Submit::default()
        }
    }
}

/// The function by which coordinators understand the jobs that they are submitted.
pub(crate) fn understand() -> Understand {
    Arc::new(|submission, known| match Work::of(&submission.draft) {
        Work::Program => programs::understand(submission),
        Work::Model => muster_models::understand(submission, known),
    })
}

/// Reads and checks a job, and prints what its data was taken for. `workers` gets what the file
/// says of workers, and may return the most that there are: then the job's minimum is lowered to
/// that number where it is higher.
pub(crate) fn prepare(
    arguments: &JobArguments,
    workers: impl FnOnce(&WorkersSpec) -> Result<Option<u32>, Failure>,
) -> Result<PreparedJob, Failure> {
    prepare_local(arguments, Path::new(""), workers)
}

/// The same for a run on this machine. `runs` has a state folder for each job: a job without a name
/// is named after the folder of its file, unless another file's job has that name there.
pub(crate) fn prepare_local(
    arguments: &JobArguments,
    runs: &Path,
    workers: impl FnOnce(&WorkersSpec) -> Result<Option<u32>, Failure>,
) -> Result<PreparedJob, Failure> {
    let prepared = prepare_text(&read(&arguments.file)?, arguments, runs, workers)?;
    for remark in &prepared.remarks {
        eprint_line(remark);
    }
    Ok(prepared)
}

/// The same for the text of a job file, which need not be there.
pub(crate) fn prepare_text(
    text: &str,
    arguments: &JobArguments,
    runs: &Path,
    workers: impl FnOnce(&WorkersSpec) -> Result<Option<u32>, Failure>,
) -> Result<PreparedJob, Failure> {
    let file = &arguments.file;
    let path = std::path::absolute(file)?;
    let base_dir = path.parent().unwrap_or(Path::new("/")).to_owned();
    let (name, other) = name::of_file(&path, runs);
    let mut set = Vec::new();
    for text in &arguments.set {
        set.push(Override::parse(text)?);
    }
    let work = Work::of(text);
    let shown = file.display().to_string();
    let parse = |set: &[Override]| JobDraft::parse(work.schema(), text, &shown, &name, set);
    let mut saved = None;
    if work == Work::Model {
        saved = start::inherit(&parse(&set)?, &base_dir, &arguments.places, &mut set)?;
        set.extend(data::format(&parse(&set)?, &base_dir));
    }
    let draft = parse(&set)?;
    let hints = match work {
        Work::Model => Some(muster_data::spec::hints(&draft)?),
        Work::Program => None,
    };
    // The file's own faults first, then those of the data that it names.
    let placeholders = hints
        .as_ref()
        .map(|hints| data::placeholders(&draft, hints));
    let with_placeholders = parse(&[&set[..], &placeholders.unwrap_or_default()].concat())?;
    let spec = work.check(&with_placeholders, &base_dir, "")?;
    if let Some(workers) = workers(&spec.workers)? {
        let min = spec.workers.min.min(workers);
        set.extend(numbers([("workers.min", min), ("workers.max", workers)])?);
    }
    let (mut digest, mut remarks) = (String::new(), Vec::new());
    if let Some(hints) = &hints {
        let source = spec.work.table.get("data.source").unwrap_or_default();
        let inspected = data::inspect(Path::new(source), &draft, hints, saved.as_ref())?;
        set.extend(inspected.found);
        (digest, remarks) = (inspected.digest, inspected.remarks);
    }
    let draft = parse(&set)?;
    let spec = work.check(&draft, &base_dir, &digest)?;
    if work == Work::Model {
        let summary = muster_rank::validate(&spec, muster_models::build);
        remarks.extend(summary.map_err(Failure::bad_input)?.warnings);
        remarks.extend(
            muster_models::start::remarks(&spec).map_err(|error| Failure::bad_input(error.0))?,
        );
        remarks.extend(resolved(&draft, &spec));
        if draft.text("model.family") == Some("gpt")
            && ["model.layers", "model.width"]
                .iter()
                .all(|key| draft.value(key).is_none())
        {
            remarks.push(
                "warning: a gpt without options is as large as GPT-2; \
                 `muster init` writes a job for a processor"
                    .to_owned(),
            );
        }
    }
    if let Some(other) = other.filter(|_| draft.name() == name) {
        let other = other.display();
        remarks.insert(
            0,
            format!("{name}: named after this file, since {other} has the shorter name"),
        );
    }
    Ok(PreparedJob {
        draft,
        spec,
        is_fresh: arguments.fresh,
        work,
        file: path,
        base_dir,
        digest,
        remarks,
    })
}

/// What holds for a job that leaves its course to Muster, a line for each section.
fn resolved(draft: &JobDraft, spec: &JobSpec) -> Option<String> {
    const COURSE: [&str; 5] = [
        "train.global_batch_size",
        "train.logical_shards",
        "train.epochs",
        "optimizer.kind",
        "optimizer.learning_rate",
    ];
    let settings = spec.work.table.settings();
    let is_default = |key: &str| draft.value(key).is_none() && settings.get(key).is_some();
    let line = |section: &str| {
        let own = settings
            .iter()
            .filter(|(key, _)| is_default(key) && *key != "data.digest");
        let own = own.filter_map(|(key, entry)| {
            Some(format!(
                "{} = {}",
                key.strip_prefix(section)?.strip_prefix('.')?,
                entry.text
            ))
        });
        let own = own.collect::<Vec<_>>().join(", ");
        (!own.is_empty()).then(|| format!("\n  {section:<10} {own}"))
    };
    let lines: String = ["model", "data", "train", "optimizer", "schedule"]
        .into_iter()
        .filter_map(line)
        .collect();
    COURSE
        .into_iter()
        .any(is_default)
        .then(|| format!("the job is resolved with these defaults:{lines}"))
}

/// What the job of a file is called, with these settings.
pub(crate) fn name_in(file: &Path, set: &[String], runs: &Path) -> Result<String, Failure> {
    let (text, (name, _)) = (
        read(file)?,
        name::of_file(&std::path::absolute(file)?, runs),
    );
    let set: Vec<Override> = set
        .iter()
        .map(|text| Override::parse(text))
        .collect::<Result<_, _>>()?;
    let draft = JobDraft::parse(
        Work::of(&text).schema(),
        &text,
        &file.display().to_string(),
        &name,
        &set,
    )?;
    Ok(draft.name().to_owned())
}

/// Checks a job that runs a program, by its text from the command line. It runs in `folder`.
pub(crate) fn prepare_program(
    text: &str,
    name: &str,
    folder: PathBuf,
    is_fresh: bool,
) -> Result<PreparedJob, Failure> {
    let work = Work::Program;
    let draft = JobDraft::parse(work.schema(), text, "the command line", name, &[])?;
    Ok(PreparedJob {
        spec: work.check(&draft, &folder, "")?,
        draft,
        is_fresh,
        work,
        file: folder.clone(),
        base_dir: folder,
        digest: String::new(),
        remarks: Vec::new(),
    })
}

/// The overrides that set these keys to these numbers.
fn numbers(set: [(&str, u32); 2]) -> Result<Vec<Override>, Failure> {
    let parse = |(key, number)| Override::parse(&format!("{key}={number}"));
    Ok(set.into_iter().map(parse).collect::<Result<_, _>>()?)
}

/// The text of a job file.
pub(crate) fn read(file: &Path) -> Result<String, Failure> {
    let unreadable = |error: std::io::Error| {
        Failure::bad_input(format!(
            "{}: {error}; expected a job file, such as examples/digits/job.toml",
            file.display()
        ))
    };
    let opened = std::fs::File::open(file).map_err(unreadable)?;
    let mut bytes = Vec::new();
    opened
        .take(JobDraft::MAX_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;
    let text = muster_data::text_of(&bytes);
    text.map_err(|fault| Failure::bad_input(format!("{}: {fault}; expected TOML", file.display())))
}

#[cfg(test)]
mod tests {
    use muster_models::{check, schema};

    use super::*;

    #[test]
    fn a_job_of_which_fewer_ranks_are_started_asks_for_no_more() {
        let text = include_str!("../../examples/digits/job.toml");
        let set = ["workers.spares=2", "train.seed=7"].map(|one| Override::parse(one).unwrap());
        let draft = JobDraft::parse(schema(), text, "job.toml", "digits", &set).unwrap();
        let spec = check(&draft, Path::new("/project"), "d1be57").unwrap();
        let mut prepared = PreparedJob {
            draft,
            spec: spec.clone(),
            is_fresh: false,
            work: Work::Model,
            file: "/project/job.toml".into(),
            base_dir: "/project".into(),
            digest: "d1be57".to_owned(),
            remarks: Vec::new(),
        };
        for (processes, ranks, spares) in [(6, 4, 2), (5, 4, 1), (3, 3, 0), (1, 1, 0)] {
            prepared.limit_processes(processes).unwrap();
            let workers = WorkersSpec {
                max: ranks,
                spares,
                ..spec.workers
            };
            let expected = JobSpec {
                workers,
                ..spec.clone()
            };
            assert_eq!(prepared.spec, expected);
            let submitted = prepared.submit().draft;
            let submitted = JobDraft::parse(schema(), &submitted, "", "", &[]).unwrap();
            let submitted = check(&submitted, Path::new("/project"), "d1be57");
            assert_eq!(submitted.unwrap(), expected);
        }
    }
}
