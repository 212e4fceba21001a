//! Decides whether a name means a cluster's job or a local run.

use std::path::{Path, PathBuf};

use clap::Args;
use muster_client::{Client, Code, Error};

use super::names::{Names, Target};
use crate::arguments::state_folder;
use crate::connect::{ClusterArguments, ReadArguments};
use crate::failure::Failure;
use crate::local::is_in_use;
use crate::local::past_runs::unknown_job_error;
use crate::local::stored_run::StoredRun;
use crate::project::lookup::{Candidates, report_alias};

/// The options of a command that works on a cluster's jobs and on local runs.
#[derive(Debug, Args)]
pub(crate) struct JobPlace {
    /// State directory of local runs [default: muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// Use only local runs, even if a cluster has a job with the same name
    #[arg(long)]
    pub(super) local: bool,
}

impl JobPlace {
    pub(super) fn state(&self) -> Option<&Path> {
        self.state.as_deref()
    }

    /// Whether the user has specified a coordinator.
    pub(crate) fn is_explicit(&self) -> bool {
        ReadArguments::from(self.cluster.clone()).has_explicit_coordinator()
    }

    /// Whether there is a long-running cluster, and the user has not excluded it.
    pub(crate) fn has_cluster(&self) -> Result<bool, Failure> {
        Ok(self.client()?.is_some())
    }

    /// Returns a client for the long-running cluster, if there is one.
    fn client(&self) -> Result<Option<Client>, Failure> {
        if self.local {
            return Ok(None);
        }
        ReadArguments::from(self.cluster.clone()).persistent_client()
    }

    /// Returns the local run that a name means in this project. A cluster's job takes precedence,
    /// except over a run in progress.
    pub(crate) async fn find_local_run(&self, name: &str) -> Result<Option<StoredRun>, Failure> {
        let Some(run) = self.choose_local_run(name) else {
            let has_local_runs = || !StoredRun::list(self.state()).is_empty();
            let has_no_cluster = || ReadArguments::from(self.cluster.clone()).has_no_cluster();
            if self.local || has_no_cluster() && has_local_runs() {
                return Err(unknown_job_error(name));
            }
            return Ok(None);
        };
        let takes_precedence = is_in_use(&run.folder) && !self.is_explicit();
        if !takes_precedence
            && let Some(client) = self.client()?
            && Box::pin(is_on_cluster(name, &client)).await?
        {
            return Ok(None);
        }
        report_alias(name, &run.name);
        Ok(Some(run))
    }

    /// Prefers this project's run, and then one with checkpoints to a torchrun script.
    fn choose_local_run(&self, name: &str) -> Option<StoredRun> {
        let state = std::path::absolute(state_folder(self.state()).ok()?).ok()?;
        let folders = ["train", "run"].map(|kind| state.join(kind));
        let mut all = folders.map(|folder| (Candidates::of_local_runs(name, &folder), folder));
        all.sort_by_key(|(candidates, _)| !candidates.has_own_job());
        all.iter().find_map(|(candidates, folder)| {
            StoredRun::find_in(folder, candidates.stored_name(name))
        })
    }

    /// Divides names into local runs and the names of a cluster's jobs.
    pub(super) async fn divide(
        &self,
        names: &[String],
    ) -> Result<(Vec<StoredRun>, Vec<String>), Failure> {
        let mut runs = Vec::new();
        let mut others = Vec::new();
        for name in names {
            match Box::pin(self.find_local_run(name)).await? {
                Some(run) if runs.contains(&run) => {}
                Some(run) => runs.push(run),
                None => others.push(name.clone()),
            }
        }
        Ok((runs, others))
    }

    /// Whether there is a cluster that can have run a job, and the user has not excluded it.
    pub(super) async fn has_working_cluster(&self) -> Result<bool, Failure> {
        match self.client()? {
            Some(client) => Ok(!client.nodes().await?.nodes.is_empty()),
            None => Ok(false),
        }
    }
}

async fn is_on_cluster(name: &str, client: &Client) -> Result<bool, Failure> {
    match client.job(name).await {
        Ok(_) => Ok(true),
        Err(Error::Refused {
            code: Code::NotFound,
            ..
        }) => {
            let is_array = matches!(Names::new(client).resolve(name).await, Ok(Target::Array(_)));
            Ok(is_array || !Candidates::of_cluster(name, client).await?.is_empty())
        }
        Err(error) => {
            let mut failure = Failure::from(error);
            failure.text += &format!("\nfor the local run {name}, pass --local");
            Err(failure)
        }
    }
}
