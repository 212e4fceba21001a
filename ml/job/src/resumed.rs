//! Keeps the samples of a stored job whose job file does not say how its data was read: it has an
//! earlier default parser version, or an encoding that only its `data.reading` names.
//!
//! A cluster's record of the job has all its data keys, so the job takes its settings from there.
//! If a key has changed, or only checkpoints are left, which omit those keys, the file is inspected
//! with the earlier default. The job then resumes only if that gives the stored settings.

use std::path::Path;

use muster_cluster::job::{Change, Override, Table};
use muster_data::formats::images::rules_for;
use muster_data::spec::hint_values;
use muster_data::{Objective, stored_encoding};
use muster_models::Family;
use muster_trainer::checkpoint::Description;
use muster_trainer::keys;

use crate::checked::CheckedJob;
use crate::data::DataInfo;
use crate::discover::stored_readings;
use crate::error::Error;
use crate::kind::Kind;
use crate::objective;
use crate::parser::{self, Parser};
use crate::prepared::PreparedJob;

/// The keys that every job may leave to its data file.
const DETECTED_KEYS: [&str; 6] = [
    keys::data::OBJECTIVE.path(),
    keys::data::SHAPE.path(),
    keys::data::NUM_CLASSES.path(),
    keys::data::NUM_TARGETS.path(),
    keys::data::READING.path(),
    keys::data::PARSER_VERSION.path(),
];

impl CheckedJob {
    /// Whether the job's samples depend on the release that started it. Unless such a job starts
    /// over, try [`Self::resume_job`] or [`Self::resume_checkpoints`] before [`Self::prepare`].
    #[must_use]
    pub fn has_default_parser(&self) -> bool {
        self.parser == Parser::Default
    }

    /// Whether a stored job may have an encoding that this one lacks. If [`Self::prepare`] fails
    /// for such a job, try [`Self::resume_job`] or [`Self::resume_checkpoints`].
    #[must_use]
    pub fn has_default_encoding(&self) -> bool {
        let draft = &self.file.draft;
        self.file.kind == Kind::Model
            && matches!(draft.text(keys::data::FORMAT), None | Some("csv" | "text"))
            && draft.value(keys::data::ENCODING).is_none()
    }

    /// Prepares the job with the data settings of the stored job that it continues. Returns `None`
    /// if [`Self::prepare`] gives those settings, or if the data or its settings have changed.
    #[must_use]
    pub fn resume_job(&self, stored: &Table) -> Option<PreparedJob> {
        self.resume_with_parser(stored).or_else(|| {
            let named =
                self.with_encoding_of(stored.get(keys::data::READING).unwrap_or_default())?;
            let job = (named.resume_with_parser(stored)).or_else(|| named.prepare().ok())?;
            has_same_samples(stored, &job).then(|| with_encoding_note(job))
        })
    }

    /// Returns this job with the encoding of a stored `data.reading`, if it cannot do without.
    fn with_encoding_of(&self, reading: &str) -> Option<Self> {
        // A text without a recorded encoding may have invalid bytes, which are tokens.
        let is_text = self.file.draft.text(keys::data::FORMAT) == Some("text");
        let label = stored_encoding(reading).or_else(|| is_text.then(|| "utf-8".to_owned()))?;
        if !self.has_default_encoding() || self.clone().prepare().is_ok() {
            return None;
        }
        let mut job = self.clone();
        let setting = Override::inferred(keys::data::ENCODING, &label);
        job.file.merge(&[setting]).ok()?;
        Some(job)
    }

    /// Prepares the job to continue a stored job that has an earlier default parser.
    fn resume_with_parser(&self, stored: &Table) -> Option<PreparedJob> {
        if !self.has_default_parser() || parser::is_current(stored) {
            return None;
        }
        let is_same = |job: &PreparedJob| has_same_samples(stored, job);
        let has_same_hints =
            |job: &PreparedJob| hint_values(stored) == hint_values(job.spec.table());
        // `prepare` reports the errors of a job that cannot resume.
        let kept = self.prepare_like(stored).ok().filter(has_same_hints);
        let inspected = || self.inspect_as_written().ok().filter(is_same);
        let job = kept.filter(is_same).or_else(inspected)?;
        Some(with_parser_note(job))
    }

    /// Prepares a job that no cluster knows, so that it resumes from its checkpoints in `folder`.
    /// Returns `None` unless it needs their parser or encoding for that. See
    /// [`PreparedJob::find_checkpoints_where`] for the other arguments.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn resume_checkpoints(
        &self,
        owner: &str,
        folder: &Path,
        accepts: &dyn Fn(&Description) -> bool,
    ) -> Result<Option<PreparedJob>, Error> {
        let readings = stored_readings(self.spec(), folder, &self.file.base_dir, owner);
        let readings = readings.map_err(Error::with_causes)?;
        if readings.is_empty() {
            return Ok(None);
        }
        let resumes = |job: &PreparedJob| {
            let found = job.find_checkpoints_where(owner, folder, accepts);
            found.map(|found| found.is_some())
        };
        if let Some(job) = self.find_earlier_parser(&resumes)? {
            return Ok(Some(job));
        }
        for named in readings.iter().filter_map(|it| self.with_encoding_of(it)) {
            let job = (named.find_earlier_parser(&resumes)?).or_else(|| named.prepare().ok());
            if let Some(job) = job
                && resumes(&job)?
            {
                return Ok(Some(with_encoding_note(job)));
            }
        }
        Ok(None)
    }

    /// Prepares the job with the earlier default parser, if it `resumes` only with that.
    fn find_earlier_parser(
        &self,
        resumes: &dyn Fn(&PreparedJob) -> Result<bool, Error>,
    ) -> Result<Option<PreparedJob>, Error> {
        if !self.has_default_parser() {
            return Ok(None);
        }
        if let Ok(current) = self.inspect_with_current_parser()
            && resumes(&current)?
        {
            return Ok(None);
        }
        match self.inspect_as_written() {
            Ok(job) if resumes(&job)? => Ok(Some(with_parser_note(job))),
            _ => Ok(None),
        }
    }

    /// Prepares the job without an inspection. The keys that it leaves to its data file get the
    /// values in `stored`.
    fn prepare_like(&self, stored: &Table) -> Result<PreparedJob, Error> {
        let draft = &self.file.draft;
        let family = objective::family(draft);
        let infers_preprocessing = family.is_some_and(Family::scales_inputs_by_default)
            || Objective::from_table(stored).is_ok_and(|it| it != Objective::Classification);
        let is_inferred = |key: &str, text: &str| {
            let is_preprocessing = key == keys::data::SCALE.path()
                || [
                    (keys::data::STANDARDIZE.path(), "true"),
                    (keys::data::MISSING.path(), "mean"),
                ]
                .contains(&(key, text));
            if is_preprocessing {
                infers_preprocessing
            } else if key == keys::data::WINDOW.path() {
                family.is_some_and(Family::is_recurrent)
            } else {
                DETECTED_KEYS.contains(&key)
            }
        };
        let overrides: Vec<Override> = (stored.iter())
            .filter(|(key, entry)| draft.value(key).is_none() && is_inferred(key, &entry.text))
            .map(|(key, entry)| Override::inferred(key, &entry.text))
            .collect();
        let mut file = self.file.clone();
        file.merge(&overrides)?;
        let rules = rules_for(&muster_data::spec::hints(&file.draft)?);
        let info = DataInfo {
            digest: muster_data::digest_data(&self.source, rules)?,
            overrides: Vec::new(),
            notices: Vec::new(),
        };
        if stored.get(keys::built_in::DATA_DIGEST) != Some(info.digest.as_str()) {
            return Err(Error("the data file has changed".to_owned()));
        }
        self.complete(file, info)
    }
}

fn has_same_samples(stored: &Table, job: &PreparedJob) -> bool {
    let changes = stored.changed(job.spec.table());
    let mut of_data = changes.iter().filter(|it| it.key.starts_with("data."));
    of_data.all(Change::is_resumable)
}

fn with_encoding_note(mut job: PreparedJob) -> PreparedJob {
    job.notices.push(format!(
        "note: job {} keeps the encoding that it started with; to confirm it, set {} = \
         {:?}",
        job.spec.name,
        keys::data::ENCODING,
        job.spec
            .table()
            .get(keys::data::ENCODING)
            .unwrap_or_default()
    ));
    job
}

fn with_parser_note(mut job: PreparedJob) -> PreparedJob {
    job.notices.push(format!(
        "note: job {} keeps the data settings that it started with, from parser version {}; to \
         start over with the corrections of version {}, pass --fresh",
        job.spec.name,
        parser::version(job.spec.table()),
        parser::CURRENT
    ));
    job
}

#[cfg(test)]
mod tests;
