//! Finds the local run that a typed name means in the current directory.
//!
//! A project's unnamed job gets a suffix if another project has its name. Within that project, the
//! name without the suffix still means its own job.

use std::path::Path;

use muster_cluster::ids::JobName;

use super::Project;
use super::claim::{Claim, names_after};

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

    /// Returns the [`distance`] of the project whose job the name means.
    #[must_use]
    pub fn distance(&self) -> Option<usize> {
        let aliased = self.aliased.iter().map(|(_, project)| project);
        aliased.chain(&self.holder).filter_map(distance).min()
    }

    /// Returns the stored name of this project's job, or else `name`.
    #[must_use]
    pub fn stored_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.own_job().unwrap_or(name)
    }

    /// Describes the project of the job that the name means, unless it is the current directory's.
    #[must_use]
    pub fn other_project(&self) -> Option<String> {
        let holder = self.holder.as_ref().filter(|_| self.distance().is_none());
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
#[must_use]
pub fn distance(project: &Project) -> Option<usize> {
    let current = std::env::current_dir().ok()?;
    let is_project =
        |folder: &Path| folder == project.folder || Project::at(folder, None).has_id_of(project);
    current.ancestors().position(is_project)
}
