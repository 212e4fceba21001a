//! A job that is ready to be submitted.

use std::path::Path;

use muster_cluster::job::queue::QueueSpec;
use muster_cluster::job::{JobSpec, Override};
use muster_proto::v1;
use muster_trainer::checkpoint::{Description, is_bucket};
use muster_trainer::keys;

use crate::container_image;
use crate::discover::resumable_checkpoints;
use crate::error::Error;
use crate::file::JobFile;
use crate::kind::Kind;

/// A job that passed all checks.
#[derive(Clone, Debug)]
pub struct PreparedJob {
    /// The job as the coordinator will resolve it.
    pub spec: JobSpec,
    /// Notes and warnings for the user.
    pub notices: Vec<String>,
    pub(crate) file: JobFile,
    /// BLAKE3 of the data file, in hex; empty for a program.
    digest: String,
}

impl PreparedJob {
    pub(crate) fn new(
        mut file: JobFile,
        digest: String,
        notices: Vec<String>,
    ) -> Result<Self, Error> {
        container_image::pin(&mut file)?;
        let spec = file.kind.resolve(&file.draft, &file.base_dir, &digest)?;
        if spec.queue == QueueSpec::default() {
            // The submission omits a section that has only default values.
            file.ignore_queue();
        }
        if let Some(folder) = &spec.checkpoint.folder {
            let checked = muster_storage::check_location(&folder.to_string_lossy());
            checked.map_err(|error| Error(format!("checkpoint.folder: {error}")))?;
        }
        Ok(Self {
            spec,
            notices,
            file,
            digest,
        })
    }

    /// Returns whether the job runs a user's program instead of a built-in model.
    #[must_use]
    pub fn is_program(&self) -> bool {
        self.file.kind == Kind::Program
    }

    /// Limits the job to this many processes, including spare ranks, so that it does not wait for
    /// additional workers.
    ///
    /// # Errors
    /// Returns an error if the job needs more ranks.
    pub fn limit_processes(&mut self, processes: u32) -> Result<(), Error> {
        let ranks = self.spec.workers.max.min(processes);
        let spares = self.spec.workers.spares.min(processes - ranks);
        (self.file).set_numbers([(keys::workers::MAX, ranks), (keys::workers::SPARES, spares)])?;
        self.resolve()
    }

    /// Overrides keys without inspecting the data again. The keys must not affect the data or the
    /// model.
    ///
    /// # Errors
    /// Returns an error if a key or its value is invalid.
    pub fn set(&mut self, overrides: &[Override]) -> Result<(), Error> {
        self.file.merge(overrides)?;
        container_image::pin(&mut self.file)?;
        self.resolve()
    }

    fn resolve(&mut self) -> Result<(), Error> {
        let file = &self.file;
        self.spec = file
            .kind
            .resolve(&file.draft, &file.base_dir, &self.digest)?;
        Ok(())
    }

    /// Returns the request that submits this job. Unless `fresh` is set, it lists the checkpoints
    /// in the job's `checkpoint.folder` from which the job can resume, if that is a readable local
    /// folder. For a bucket, set `found` to the result of [`Self::find_checkpoints`].
    #[must_use]
    pub fn submission(&self, owner: String, fresh: bool) -> v1::Submit {
        let folder = self.spec.checkpoint.folder.as_deref();
        let folder = folder.filter(|folder| !fresh && !is_bucket(folder));
        let found = folder.and_then(|folder| self.find_checkpoints_of(&owner, folder).ok()?);
        let file = &self.file;
        v1::Submit {
            draft: file.draft.to_toml(file.kind.schema()),
            base_dir: file.base_dir.display().to_string(),
            data_digest: self.digest.clone(),
            owner,
            fresh,
            found,
            ..v1::Submit::default()
        }
    }

    /// Returns the checkpoints in a folder or bucket from which the job can resume.
    ///
    /// # Errors
    /// Returns an error if the store fails. The job must then not start over unnoticed.
    pub fn find_checkpoints(&self, folder: &Path) -> Result<Option<v1::Found>, Error> {
        self.find_checkpoints_of("", folder)
    }

    /// Like [`Self::find_checkpoints`], but prefers the checkpoints of `owner`. A coordinator
    /// ignores those of another user, unless the job sets `checkpoint.folder`.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn find_checkpoints_of(
        &self,
        owner: &str,
        folder: &Path,
    ) -> Result<Option<v1::Found>, Error> {
        self.find_checkpoints_where(owner, folder, &|_| true)
    }

    /// Like [`Self::find_checkpoints_of`], but skips the checkpoints that `accepts` rejects.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn find_checkpoints_where(
        &self,
        owner: &str,
        folder: &Path,
        accepts: &dyn Fn(&Description) -> bool,
    ) -> Result<Option<v1::Found>, Error> {
        let found = resumable_checkpoints(&self.spec, folder, &self.file.base_dir, owner, accepts);
        found.map_err(Error::with_causes)
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::job::spec::WorkersSpec;

    use super::*;

    fn job(text: &str, overrides: &[Override]) -> PreparedJob {
        let file = JobFile::parse(text, "job.toml", Path::new("/project"), "digits", overrides);
        PreparedJob::new(file.unwrap(), "d1be57".to_owned(), Vec::new()).unwrap()
    }

    #[test]
    fn limiting_processes_changes_both_the_spec_and_the_submission() {
        let text = include_str!("../../../examples/digits/job.toml");
        let overrides =
            ["workers.spares=2", "train.seed=7"].map(|text| Override::parse(text).unwrap());
        let mut prepared = job(text, &overrides);
        let spec = prepared.spec.clone();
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
            let submitted = prepared.submission(String::new(), true).draft;
            assert_eq!(job(&submitted, &[]).spec, expected);
        }
    }
}
