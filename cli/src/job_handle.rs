//! The job that a name on the command line means: a cluster's job or a local run.
//!
//! `lookup` resolves a name into a [`JobHandle`], by one rule for all commands, and `dependencies`
//! applies that rule to `--after`. `on_cluster` requests a cluster's matches, `precedence` orders
//! them, and `group` has those with several jobs. `model` finds the job's checkpoints, and
//! `held_checkpoints` downloads those that only its cluster has.

mod dependencies;
mod group;
pub(crate) mod held_checkpoints;
mod lookup;
mod model;
mod on_cluster;
mod precedence;

use muster_client::Client;
use muster_proto::v1;
use muster_runs::job_record::JobRecord;
use muster_runs::notice::warning;
use muster_runs::past_runs;
use muster_runs::stored_run::StoredRun;

use crate::connect::ReadArguments;
use crate::failure::Failure;
use crate::render::output::eprint_line;
pub(crate) use dependencies::{Dependencies, Dependency};
pub(crate) use group::{Group, has_ended, removed_failure};
pub(crate) use lookup::{Intent, JobLookup};
pub(crate) use model::{block_on_thread, locate_job, locate_model};
pub(crate) use on_cluster::unless_refused;

/// A resolved job name.
pub(crate) struct JobHandle {
    /// The name under which the job is stored.
    pub(crate) name: String,
    pub(crate) location: Location,
    /// The array or the sweep that the name means. Only [`JobLookup::resolve_each`] accepts one.
    pub(crate) group: Option<Group>,
    /// The folder of the job's project, unless the current directory belongs to that project.
    other_project: Option<String>,
    connection: ReadArguments,
}

/// The place that has a job.
pub(crate) enum Location {
    /// A cluster. If no local run has the name, the cluster may not have such a job either.
    Cluster(Client),
    /// The coordinator of a local run in progress.
    Running {
        client: Client,
        /// `None` if the run has another state directory.
        run: Option<StoredRun>,
    },
    /// The files of a local run whose coordinator does not answer.
    Stored(StoredRun),
}

impl JobHandle {
    pub(crate) fn is_local(&self) -> bool {
        !matches!(self.location, Location::Cluster(_))
    }

    /// Returns the job's files if it is a local run in the state directory.
    pub(crate) fn local_run(&self) -> Option<&StoredRun> {
        match &self.location {
            Location::Cluster(_) => None,
            Location::Running { run, .. } => run.as_ref(),
            Location::Stored(run) => Some(run),
        }
    }

    /// Returns the client of the job's coordinator.
    pub(crate) fn client(&self) -> Result<&Client, Failure> {
        match &self.location {
            Location::Cluster(client) | Location::Running { client, .. } => Ok(client),
            Location::Stored(_) => Err(Failure::bad_input(format!(
                "the local run {0} is not running; `muster show {0} --local` shows how it ended",
                self.name
            ))),
        }
    }

    /// Returns another client of the job's coordinator, for use in another async runtime.
    fn reconnect(&self) -> Result<Client, Failure> {
        if self.is_local() {
            self.connection.client_for_local_run(&self.name)
        } else {
            self.connection.client_for_cluster_job(&self.name)
        }
    }

    /// Tells the user if the job belongs to another project than the current directory.
    pub(crate) fn mention_project(&self) {
        lookup::mention_other_project(&self.name, self.other_project.as_deref());
    }

    /// Returns the job's name, or the names of the group's jobs.
    pub(crate) fn job_names(&self) -> Vec<String> {
        let group = self.group.as_ref();
        group.map_or_else(|| vec![self.name.clone()], Group::job_names)
    }

    pub(crate) async fn view(&self) -> Result<v1::JobView, Failure> {
        let Location::Stored(run) = &self.location else {
            return Ok(self.client()?.job(&self.name).await?);
        };
        run.read().map(|job| job.view).or_else(|failure| {
            eprint_line(&warning!(Service, "{}", failure.text));
            past_runs::summarize(&run.folder).ok_or(failure)
        })
    }

    pub(crate) async fn ledger(&self) -> Result<v1::LedgerReply, Failure> {
        match &self.location {
            Location::Stored(run) => Ok(run.read()?.ledger),
            _ => Ok(self.client()?.ledger(&self.name).await?),
        }
    }

    /// Reads everything that is stored about the job.
    pub(crate) async fn record(&self) -> Result<JobRecord, Failure> {
        if let Location::Stored(run) = &self.location {
            return JobRecord::read(run);
        }
        let folder = self.local_run().map(|run| run.folder.as_path());
        Box::pin(JobRecord::fetch(&self.name, self.client()?, folder)).await
    }
}
