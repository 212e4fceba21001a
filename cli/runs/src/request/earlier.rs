//! Finds the run that a job continues before the job's data is read, because a run keeps the parser
//! that it started with.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use muster_client::{Client, Error};
use muster_cluster::job::Table;
use muster_cluster::job::source::Source;
use muster_job::checkpoint::Description;
use muster_job::{CheckedJob, PreparedJob};
use muster_proto::{convert, v1};

use super::resume::unlisted_checkpoints;
use crate::failure::Failure;
use crate::name_use::{filter_for, login_name};
use crate::project::{ALIAS, Project, Relation};
use crate::stored_run::StoredRun;

/// The facts about a cluster that all jobs of a submission need.
#[derive(Debug)]
pub struct ClusterListing {
    owner: String,
    /// The start of the names for which `jobs` is complete.
    prefix: String,
    /// The jobs that the user can continue.
    jobs: Vec<v1::JobView>,
    /// The bucket for checkpoints, or empty.
    bucket: String,
}

impl ClusterListing {
    /// Whether the listing has every job that a job with this name could continue.
    #[must_use]
    pub fn covers(&self, name: &str) -> bool {
        name.starts_with(&self.prefix)
    }

    /// Asks the cluster about a name, and about all that an `earlier` listing covers.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not answer, or refuses the request.
    pub async fn fetch(client: &Client, name: &str, earlier: Option<&Self>) -> Result<Self, Error> {
        let login = login_name(client).await?;
        let filter = filter_for(earlier.map(|it| &*it.prefix).into_iter().chain([name]));
        let prefix = filter.prefix.clone();
        let mut jobs = client.jobs_matching(filter).await?;
        jobs.retain(|job| login.as_ref().is_none_or(|user| job.owner == *user));
        Ok(Self {
            owner: login.unwrap_or_else(muster_client::user_name),
            prefix,
            jobs,
            bucket: client.nodes().await?.checkpoint_bucket,
        })
    }
}

/// The search for a job's earlier run. It prepares the job only if that run has an earlier parser.
#[derive(Clone, Copy, Debug)]
pub struct EarlierRun<'a> {
    pub job: &'a CheckedJob,
    /// The project that starts the job, unless it takes over the job of any project.
    pub project: Option<&'a Project>,
    /// Whether the job file or an option names the job.
    pub is_named: bool,
    /// The job's index, if its name is that of an array.
    pub array_index: Option<u32>,
}

impl EarlierRun<'_> {
    /// Prepares the job to continue its run in `runs_dir`, or else its checkpoints.
    ///
    /// # Errors
    /// Returns an error if the checkpoints cannot be listed.
    pub fn resume_locally(&self, runs_dir: &Path) -> Result<Option<PreparedJob>, Failure> {
        let spec = self.job.spec();
        let run = StoredRun::find_in(runs_dir, spec.name.as_str());
        if let Some(Ok(stored)) = run.as_ref().map(StoredRun::read) {
            return Ok(self.job.resume_job(stored.spec.table()));
        }
        let in_run = run.map(|run| run.folder.join("checkpoints"));
        let Some(folder) = spec.checkpoint.folder.clone().or(in_run) else {
            return Ok(None);
        };
        let owner = muster_client::user_name();
        let resumed = self.job.resume_checkpoints(&owner, &folder, &|_| true);
        resumed.or_else(|error| {
            muster_job::check_checkpoint_folder(&folder)?;
            Err(unlisted_checkpoints(&error))
        })
    }

    /// Returns the settings of the cluster's job that this one continues, if there is one.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not answer, or refuses the request.
    pub async fn fetch_settings(
        &self,
        client: &Client,
        listing: &ClusterListing,
    ) -> Result<Option<Table>, Error> {
        let Some(job) = self.find(&listing.jobs) else {
            return Ok(None);
        };
        let spec = client.ledger(&job.job).await?.job_spec;
        Ok(spec.and_then(|it| it.table).map(convert::table_from_proto))
    }

    /// Prepares a job that the cluster does not know to continue its checkpoints.
    ///
    /// # Errors
    /// Returns an error if the checkpoints cannot be listed.
    pub fn resume_checkpoints(
        &self,
        listing: &ClusterListing,
    ) -> Result<Option<PreparedJob>, Failure> {
        let own_folder = self.job.spec().checkpoint.folder.as_deref();
        let bucket = (!listing.bucket.is_empty()).then(|| Path::new(&listing.bucket));
        let Some(folder) = own_folder.or(bucket) else {
            return Ok(None);
        };
        let accepts = |checkpoint: &Description| {
            let provenance = &checkpoint.provenance;
            own_folder.is_some()
                || !provenance.is_foreign_to(&listing.owner)
                    && !self.is_foreign(&checkpoint.settings.source(), provenance.stamp_ms)
        };
        let mut job = self.job.clone();
        job.set_name(&self.stored_name())?;
        let resumed = job.resume_checkpoints(&listing.owner, folder, &accepts);
        resumed.map_err(|error| unlisted_checkpoints(&error))
    }

    /// Returns the job with this one's name. An unnamed job continues only one of its project,
    /// which has the name as its alias if another project had taken it.
    fn find<'j>(&self, jobs: &'j [v1::JobView]) -> Option<&'j v1::JobView> {
        let spec = self.job.spec();
        let name = self.stored_name();
        let base = |job: &'j v1::JobView| job.job.split('@').next().unwrap_or_default();
        let mut named = jobs.iter().filter(|job| base(job) == name);
        if self.is_named || self.project.is_none() {
            return named.next();
        }
        let has_same_index = |job: &'j v1::JobView| {
            let array = job.queue.as_ref().map_or("", |queue| queue.array.as_str());
            match self.array_index {
                Some(index) => base(job) == format!("{array}-{index}"),
                None => array.is_empty(),
            }
        };
        let aliased = jobs.iter().filter(|job| {
            job.source.get(ALIAS).map(String::as_str) == Some(spec.name.as_str())
                && has_same_index(job)
        });
        named.chain(aliased).find(|job| {
            spec.checkpoint.folder.as_deref() == Some(Path::new(&job.checkpoint_folder))
                || !self.is_foreign(&job.source, job.submitted_ms)
        })
    }

    fn stored_name(&self) -> String {
        let name = &self.job.spec().name;
        (self.array_index).map_or_else(|| name.to_string(), |index| format!("{name}-{index}"))
    }

    /// Whether a job or a checkpoint with this source is known to be another project's.
    fn is_foreign(&self, source: &Source, started_ms: u64) -> bool {
        let started = UNIX_EPOCH + Duration::from_millis(started_ms);
        let projects = self.project.zip(Project::from_source(source));
        projects.is_some_and(|(own, other)| own.relation_to(&other, started) == Relation::Other)
    }
}
