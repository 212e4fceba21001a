//! Resolves the names in `--after` and its relatives, which only a cluster's jobs can have.

use std::collections::BTreeMap;
use std::path::PathBuf;

use muster_client::Client;

use super::group::Group;
use super::lookup::{has_local_run, mention_other_project, mention_stored_name};
use super::on_cluster::Listing;
use super::precedence::{Query, Scope};
use crate::failure::Failure;

/// The meaning of a dependency's name.
#[derive(Clone, Debug)]
pub(crate) enum Dependency {
    /// Holds the name for the coordinator, which may not have such a job.
    Job(String),
    Group(Group),
}

/// Resolves each name once, however many jobs of a submission depend on it.
pub(crate) struct Dependencies<'a> {
    client: &'a Client,
    listing: Listing,
    resolved: BTreeMap<String, Dependency>,
}

impl<'a> Dependencies<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self {
            client,
            listing: Listing::default(),
            resolved: BTreeMap::new(),
        }
    }

    pub(crate) async fn resolve(&mut self, name: &str) -> Result<Dependency, Failure> {
        if let Some(dependency) = self.resolved.get(name) {
            return Ok(dependency.clone());
        }
        let query = Query::new(name, None, Scope::JobOrGroup)?;
        let found = self.listing.find_or_pass_on(self.client, &query).await?;
        // The commands that take dependencies have no `--state`.
        let state = std::env::var_os("MUSTER_STATE").map(PathBuf::from);
        if let Some(full_name) = &found.full_name
            && found.standing.is_foreign
            && has_local_run(name, state.as_deref())
        {
            return Err(Failure::bad_input(format!(
                "{name} is your local run, and a job can depend only on a cluster's jobs; for the \
                 other user's job of that name, use {full_name}"
            )));
        }
        let dependency = match found.group(query.scope)? {
            Some(group) => Dependency::Group(group.clone()),
            None => Dependency::Job(found.name.clone()),
        };
        mention_stored_name(name, &found.name);
        mention_other_project(name, found.other_project.as_deref());
        self.resolved.insert(name.to_owned(), dependency.clone());
        Ok(dependency)
    }
}
