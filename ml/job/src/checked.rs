//! Checks a job in two stages: first the job file's keys, then its data and model.

use std::path::{Path, PathBuf};

use muster_cluster::JobName;
use muster_cluster::job::spec::WorkersSpec;
use muster_cluster::job::{JobDraft, JobSpec, Override};
use muster_data::DataHints;
use muster_inference::ModelCard;
use muster_models::families::gpt;
use muster_program::requirements::Requirements;
use muster_trainer::{keys, warning};

use crate::data::DataInfo;
use crate::error::Error;
use crate::file::JobFile;
use crate::kind::Kind;
use crate::parser::{self, Parser};
use crate::prepared::PreparedJob;
use crate::saved_model::{self, ModelLocation};
use crate::{data, defaults, objective, validate};

/// A job whose keys are valid. Its data file, which may be large, has not been inspected yet.
#[derive(Clone, Debug)]
pub struct CheckedJob {
    pub(crate) file: JobFile,
    /// The keys that the user set or that were inherited, before any default was added.
    chosen: JobDraft,
    /// The job specification, with placeholders for the values that depend on the data.
    provisional: JobSpec,
    pub(crate) parser: Parser,
    /// The local path of the job's data.
    pub(crate) source: PathBuf,
    /// The metadata of the saved model in `model.from`.
    saved_card: Option<ModelCard>,
}

impl JobFile {
    /// Validates the complete settings of a stored job, without reading its data or `model.from`.
    ///
    /// # Errors
    /// Returns an error if a key is missing or invalid.
    pub fn prepare_stored(self, data_digest: &str) -> Result<PreparedJob, Error> {
        PreparedJob::new(self, data_digest.to_owned(), Vec::new())
    }

    /// Validates the job's keys. If the job sets `model.from`, calls `locate` to find that model.
    /// `locate` receives the key's value both as written and resolved as a path; see
    /// [`crate::model_at_path`]. Downloads the data and the model if they are URLs.
    ///
    /// # Errors
    /// Returns an error if a key is missing or invalid, or the saved model cannot be used.
    pub fn check(
        mut self,
        locate: impl FnOnce(&str, &Path) -> Result<ModelLocation, String>,
    ) -> Result<CheckedJob, Error> {
        let mut saved_card = None;
        let mut hints = None;
        let mut source = PathBuf::new();
        let written = self.draft.clone();
        let mut chosen = self.draft.clone();
        if self.kind == Kind::Model {
            source = data::local_source(&self.draft, &self.base_dir)?;
            let mut inherited = Vec::new();
            saved_card =
                saved_model::inherit(&self.draft, &self.base_dir, &source, locate, &mut inherited)?;
            self.merge(&inherited)?;
            self.merge(data::format(&self.draft, &source).as_slice())?;
            chosen.clone_from(&self.draft);
            let setting = objective::Candidates::of(&self.draft).setting_if_decided();
            self.merge(setting.as_slice())?;
            self.merge(&defaults::for_family(&self.draft))?;
            hints = Some(muster_data::spec::hints(&self.draft)?);
        }
        let mut draft = self.draft.clone();
        if let Some(hints) = &hints {
            draft.merge(self.kind.schema(), &data::placeholders(&self.draft, hints))?;
        }
        Ok(CheckedJob {
            provisional: self.kind.resolve(&draft, &self.base_dir, "")?,
            file: self,
            chosen,
            parser: hints.map_or(Parser::Fixed, |hints| {
                Parser::of(&written, &hints, saved_card.as_ref())
            }),
            source,
            saved_card,
        })
    }
}

impl CheckedJob {
    /// Returns the job's specification, with placeholders for the values that depend on the data.
    #[must_use]
    pub fn spec(&self) -> &JobSpec {
        &self.provisional
    }

    /// Renames the job.
    ///
    /// # Errors
    /// Returns an error if the name is invalid.
    pub fn set_name(&mut self, name: &str) -> Result<(), Error> {
        self.provisional.name = JobName::new(name).map_err(Error::with_causes)?;
        (self.file).merge(&[Override::parse(&format!("name={name:?}"))?])
    }

    /// Returns the job's `[workers]` settings.
    #[must_use]
    pub fn workers(&self) -> &WorkersSpec {
        &self.provisional.workers
    }

    /// Sets `workers.max`, rounded down to whole replica groups, and lowers `workers.min` to it if
    /// necessary.
    ///
    /// # Errors
    /// Returns an error if `max` is not a valid value for these keys.
    pub fn set_max_ranks(&mut self, max: u32) -> Result<(), Error> {
        let max = match self.provisional.usable_ranks(max) {
            // Validation explains that this is less than one group.
            0 => max,
            usable => usable,
        };
        let min = self.workers().min.min(max);
        self.file
            .set_numbers([(keys::workers::MIN, min), (keys::workers::MAX, max)])
    }

    /// Inspects the data file, fills in the settings inferred from it, and checks that the model is
    /// compatible with them.
    ///
    /// # Errors
    /// Returns an error if the data cannot be read, or is incompatible with the job.
    pub fn prepare(self) -> Result<PreparedJob, Error> {
        if self.file.kind == Kind::Program {
            let warning = check_requirements(&self.provisional)?;
            return PreparedJob::new(self.file, String::new(), warning.into_iter().collect());
        }
        match self.parser {
            Parser::Default => self.inspect_with_current_parser(),
            Parser::Fixed | Parser::Inherited => self.inspect_as_written(),
        }
    }

    pub(crate) fn inspect_with_current_parser(&self) -> Result<PreparedJob, Error> {
        let mut file = self.file.clone();
        let version = parser::CURRENT.to_string();
        file.merge(&[Override::inferred(keys::data::PARSER_VERSION, &version)])?;
        let hints = DataHints {
            has_default_version: true,
            ..muster_data::spec::hints(&file.draft)?
        };
        self.inspect(file, &hints)
    }

    /// Adds no parser version, so a job without one is read like a stored job without one.
    pub(crate) fn inspect_as_written(&self) -> Result<PreparedJob, Error> {
        let hints = muster_data::spec::hints(&self.file.draft)?;
        self.inspect(self.file.clone(), &hints)
    }

    fn inspect(&self, file: JobFile, hints: &DataHints) -> Result<PreparedJob, Error> {
        let data_info = data::inspect(&self.source, &file.draft, hints, self.saved_card.as_ref())?;
        self.complete(file, data_info)
    }

    /// Adds the data's settings to `file`, and checks the model.
    pub(crate) fn complete(
        &self,
        mut file: JobFile,
        data_info: DataInfo,
    ) -> Result<PreparedJob, Error> {
        file.merge(&data_info.overrides)?;
        let mut job = PreparedJob::new(file, data_info.digest, data_info.notices)?;
        let draft = &job.file.draft;
        let spec = &job.spec;
        let notices = &mut job.notices;
        notices.extend(self.parser.notice(spec.table()));
        let recipe = validate::local_recipe(spec)?;
        notices.extend(validate::validate(spec, &recipe)?);
        notices.extend(muster_models::fine_tuning::notices(&recipe).map_err(Error::with_causes)?);
        // The summary of the data file already reports what these keys contain.
        let is_detected = |key: &str| {
            [
                keys::data::SHAPE.path(),
                keys::data::NUM_CLASSES.path(),
                keys::data::NUM_TARGETS.path(),
                keys::data::READING.path(),
            ]
            .contains(&key)
                && draft.value(key).is_some()
        };
        notices.extend(defaults::describe(spec, |key| {
            self.chosen.value(key).is_none() && !is_detected(key)
        }));
        let is_unset = |key| draft.value(key).is_none();
        if draft.text(keys::model::FAMILY) == Some("gpt")
            && is_unset(gpt::LAYERS)
            && is_unset(gpt::WIDTH)
        {
            notices.push(warning!(
                Speed,
                "the default gpt is as large as GPT-2; `muster init` writes a job that \
                 is small enough for a CPU"
            ));
        }
        Ok(job)
    }
}

/// Checks that a program's requirements can be read. Returns a warning if they are not pinned.
fn check_requirements(spec: &JobSpec) -> Result<Option<String>, Error> {
    let path = |key| spec.table().get(key).map(Path::new);
    let Some((folder, path)) = path(keys::program::FOLDER).zip(path(keys::program::REQUIREMENTS))
    else {
        return Ok(None);
    };
    let requirements = Requirements::read(folder, path).map_err(|reason| {
        Error(format!(
            "program.requirements: {reason} (the path is relative to the program's folder)"
        ))
    })?;
    Ok(requirements.unpinned_warning())
}
