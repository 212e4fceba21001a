//! Finds the job that a typed name means in the current directory.
//!
//! A project's unnamed job gets a suffix if another project has its name. Within that project, the
//! name without the suffix still means its own job.

use std::path::Path;

use muster_client::Client;
use muster_cluster::ids::JobName;
use muster_cluster::job::source::Source;
use muster_proto::v1;

use super::claim::{Claim, names_after};
use super::{ALIAS, Project};
use crate::name_use::login_name;
use crate::notice;

/// The jobs that a name may mean.
#[derive(Debug, Default)]
pub struct Candidates {
    /// The project of the job with exactly that name.
    holder: Option<Project>,
    /// The stored names and the projects of the jobs that have the name as their alias.
    aliased: Vec<(String, Project)>,
}

impl Candidates {
    /// Finds the local runs in `runs_dir`.
    #[must_use]
    pub fn of_local_runs(name: &str, runs_dir: &Path) -> Self {
        if JobName::new(name).is_err() {
            return Self::default();
        }
        let read = |name: &str| Claim::read(&runs_dir.join(name)).map(|(claim, _)| claim);
        let aliased = names_after(runs_dir, name).filter_map(|stored| {
            let claim = read(&stored).filter(|it| it.alias.as_deref() == Some(name))?;
            Some((stored, claim.project))
        });
        Self {
            aliased: aliased.collect(),
            holder: read(name).map(|claim| claim.project),
        }
    }

    /// Finds a cluster's jobs and arrays. A refusal is left to the request that follows.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not answer.
    pub async fn of_cluster(name: &str, client: &Client) -> Result<Self, muster_client::Error> {
        let mut candidates = Self::default();
        match Box::pin(client.job(name)).await {
            Ok(job) => {
                candidates.holder = Project::from_source(&job.source);
                if candidates
                    .holder
                    .as_ref()
                    .is_none_or(|it| distance(it) == Some(0))
                {
                    return Ok(candidates);
                }
            }
            Err(muster_client::Error::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
        let Ok(jobs) = Box::pin(client.jobs()).await else {
            return Ok(candidates);
        };
        let user = Box::pin(login_name(client)).await.ok().flatten();
        let is_own = |job: &&v1::JobView| user.as_ref().is_none_or(|user| job.owner == *user);
        for job in jobs.iter().filter(is_own) {
            let array = job.queue.as_ref().map(|queue| queue.array.as_str());
            let array = array.filter(|array| !array.is_empty());
            if array == Some(name) && candidates.holder.is_none() {
                candidates.holder = Project::from_source(&job.source);
            }
            candidates.add_alias(name, array.unwrap_or(&job.job), &job.source);
        }
        Ok(candidates)
    }

    /// Whether one of the jobs belongs to the project in the current directory.
    #[must_use]
    pub fn has_own_job(&self) -> bool {
        self.own_job().is_some() || self.holder.as_ref().and_then(distance).is_some()
    }

    fn add_alias(&mut self, name: &str, stored: &str, source: &Source) {
        if source.get(ALIAS).is_some_and(|alias| alias == name)
            && self.aliased.iter().all(|(known, _)| known != stored)
            && let Some(project) = Project::from_source(source)
        {
            self.aliased.push((stored.to_owned(), project));
        }
    }

    /// Returns the stored name of this project's job, or else `name`.
    #[must_use]
    pub fn stored_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.own_job().unwrap_or(name)
    }

    /// Describes the project of the job that the name means, unless it is the current directory's.
    #[must_use]
    pub fn other_project(&self) -> Option<String> {
        let holder = self.holder.as_ref().filter(|_| !self.has_own_job());
        holder.map(Project::describe)
    }

    /// Returns the aliased job whose project is nearer than that of the name's holder.
    fn own_job(&self) -> Option<&str> {
        let limit = self.holder.as_ref().and_then(distance);
        let aliased = self.aliased.iter();
        let near = aliased.filter_map(|(name, project)| Some((distance(project)?, name)));
        let (distance, name) = near.min()?;
        limit.is_none_or(|limit| distance < limit).then_some(name)
    }
}

/// Returns how many levels the current directory lies below a project's folder, if it is inside it.
fn distance(project: &Project) -> Option<usize> {
    let current = std::env::current_dir().ok()?;
    let is_project =
        |folder: &Path| folder == project.folder || Project::at(folder, None).has_id_of(project);
    current.ancestors().position(is_project)
}

/// Returns the stored name of the job or array that `name` means on a cluster. Names the folder of
/// another project's job.
///
/// # Errors
/// Returns an error if the coordinator does not answer.
pub async fn resolve(name: &str, client: &Client) -> Result<String, muster_client::Error> {
    let candidates = Box::pin(Candidates::of_cluster(name, client)).await?;
    if let Some(folder) = candidates.other_project() {
        notice::status(&format!("job {name} belongs to the project in {folder}"));
    }
    let stored = candidates.stored_name(name);
    if stored != name {
        notice::status(&format!(
            "using job {stored}, which is this project's {name}"
        ));
    }
    Ok(stored.to_owned())
}
