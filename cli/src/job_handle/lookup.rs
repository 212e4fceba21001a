//! The rule by which every command chooses between a cluster's job and a local run.
//!
//! The one with the better [`Standing`] wins, and the cluster's job wins a tie, unless the user
//! passes `--local`. The command then mentions the job that it has not chosen. [`Intent`] decides
//! only what happens if the cluster lacks the job or does not answer.

use std::path::{Path, PathBuf};

use clap::Args;
use muster_client::Client;
use muster_client::local_clusters::{self, Purpose};
use muster_runs::lock::is_in_use;
use muster_runs::notice::warning;
use muster_runs::past_runs::unknown_job_error;
use muster_runs::project::lookup::Candidates;
use muster_runs::state::state_folder;
use muster_runs::stored_run::StoredRun;

use super::on_cluster::Listing;
use super::precedence::{ClusterMatch, Query, Scope, Standing};
use super::{JobHandle, Location};
use crate::connect::ReadArguments;
use crate::failure::Failure;
use crate::render::output::eprint_once;

/// The options of every command that takes a job's name. `C` has its connection options.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct JobLookup<C: Args = ReadArguments> {
    /// State directory of local runs [default: muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    pub(crate) state: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) cluster: C,
    /// Use only local runs, even if a cluster has a job with the same name
    #[arg(long)]
    pub(crate) local: bool,
}

/// The use that a command makes of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Reads its records or its model. A local run stands in for an unreachable cluster, unless the
    /// user has specified that cluster.
    Read,
    /// Calls its coordinator. Only a local run in progress stands in for a cluster, and never for
    /// one that the user has specified.
    Call,
    /// Deletes or discards its work. Nothing stands in for an unreachable cluster.
    Delete,
}

/// The local run that a name means.
struct LocalMatch {
    name: String,
    /// `None` if the run is in progress in another state directory.
    run: Option<StoredRun>,
    /// Whether the run's coordinator can be called.
    is_running: bool,
    standing: Standing,
    other_project: Option<String>,
}

impl<C: Args + Clone + Into<ReadArguments>> JobLookup<C> {
    /// Finds the job that `name` means in the current directory.
    pub(crate) async fn resolve(&self, name: &str, intent: Intent) -> Result<JobHandle, Failure> {
        let query = Query::new(name, None, Scope::Job)?;
        Box::pin(self.resolve_query(&query, intent, &mut Listing::default())).await
    }

    /// Like [`Self::resolve`], but each name may also mean an array or a sweep. With an `owner`,
    /// only that user's jobs on the cluster match.
    pub(crate) async fn resolve_each(
        &self,
        names: &[String],
        owner: Option<&str>,
        intent: Intent,
    ) -> Result<Vec<JobHandle>, Failure> {
        let mut listing = Listing::default();
        let mut handles = Vec::new();
        for name in names {
            let query = Query::new(name, owner, Scope::JobOrGroup)?;
            handles.push(Box::pin(self.resolve_query(&query, intent, &mut listing)).await?);
        }
        Ok(handles)
    }

    /// Like [`Self::resolve_each`] with [`Intent::Call`], for one name.
    pub(crate) async fn resolve_job_or_group(&self, name: &str) -> Result<JobHandle, Failure> {
        let query = Query::new(name, None, Scope::JobOrGroup)?;
        Box::pin(self.resolve_query(&query, Intent::Call, &mut Listing::default())).await
    }

    async fn resolve_query(
        &self,
        query: &Query,
        intent: Intent,
        listing: &mut Listing,
    ) -> Result<JobHandle, Failure> {
        let name = query.reference.as_str();
        let resolver = Resolver {
            query,
            intent,
            connection: self.connection(),
        };
        let handle = match (find_local(name, intent, self.state()), self.local) {
            (None, true) => Err(Failure::bad_input(format!(
                "no local run is named {name:?}; `muster runs` lists all runs"
            ))),
            (None, false) => Box::pin(resolver.on_cluster(listing)).await,
            (Some(local), true) => Box::pin(resolver.on_this_machine(local)).await,
            (Some(local), false) => Box::pin(resolver.choose(local, listing)).await,
        }?;
        mention_stored_name(name, &handle.name);
        Ok(handle)
    }

    /// Like [`Self::resolve`] with [`Intent::Call`]. Returns the stored name and the coordinator.
    pub(crate) async fn connect(&self, name: &str) -> Result<(String, Client), Failure> {
        let job = self.resolve(name, Intent::Call).await?;
        job.mention_project();
        Ok((job.name.clone(), job.client()?.clone()))
    }

    /// Like [`Self::connect`], for a command that shows a job's own output. It names no project.
    pub(crate) async fn connect_quietly(&self, name: &str) -> Result<(String, Client), Failure> {
        let job = self.resolve(name, Intent::Call).await?;
        Ok((job.name.clone(), job.client()?.clone()))
    }

    pub(crate) fn state(&self) -> Option<&Path> {
        self.state.as_deref()
    }

    /// Returns the parent of the directories of all local runs that have checkpoints.
    pub(crate) fn runs_dir(&self) -> Result<PathBuf, Failure> {
        muster_runs::state::runs_dir(self.state(), true)
    }

    /// Returns a client for the long-running cluster, unless there is none or `--local` excludes it.
    pub(crate) fn persistent_client(&self) -> Result<Option<Client>, Failure> {
        if self.local {
            return Ok(None);
        }
        self.connection().persistent_client()
    }

    fn connection(&self) -> ReadArguments {
        self.cluster.clone().into()
    }
}

/// The resolution of one name.
struct Resolver<'a> {
    query: &'a Query,
    intent: Intent,
    connection: ReadArguments,
}

impl Resolver<'_> {
    /// Chooses between a local run and the cluster's job of the same name, if there is one.
    async fn choose(&self, local: LocalMatch, listing: &mut Listing) -> Result<JobHandle, Failure> {
        let name = &self.query.reference;
        let client = self.connection.persistent_client()?;
        let Some(client) = client.filter(|_| !self.connection.is_local_run(&local.name)) else {
            return self.on_this_machine(local).await;
        };
        let is_specified = self.connection.has_explicit_coordinator();
        let can_stand_in = self.intent != Intent::Call || local.is_running && !is_specified;
        match Box::pin(listing.find(&client, self.query)).await {
            Ok(Some(found)) if local.standing < found.standing => {
                let mut note = format!("{name}: using your local run");
                if let Some(full_name) = &found.full_name {
                    note += &format!("; for the cluster's job of that name, use {full_name}");
                }
                eprint_once(&note);
                return self.on_this_machine(local).await;
            }
            Ok(Some(found)) => {
                eprint_once(&format!(
                    "{name}: using the cluster's job; for the local run of that name, pass --local"
                ));
                return self.cluster_handle(client, found);
            }
            // The command's own request reports that there is no such job.
            Ok(None) if !can_stand_in => {
                if !local.is_running {
                    eprint_once(&format!(
                        "{name}: the local run of that name is not running; `muster show {name} \
                         --local` shows how it ended"
                    ));
                }
                return self.cluster_handle(client, ClusterMatch::unseen(self.query));
            }
            Ok(None) => {}
            Err(error) if can_stand_in && !is_specified && self.intent != Intent::Delete => {
                eprint_once(&warning!(
                    Service,
                    "cannot ask the cluster about {name}: {error}"
                ));
            }
            Err(error) => {
                let mut failure = Failure::from(error);
                if can_stand_in || local.is_running {
                    failure.text += &format!("\nfor the local run {name}, pass --local");
                }
                return Err(failure);
            }
        }
        if let Some(run) = &local.run {
            let folder = run.folder.display();
            eprint_once(&format!("{name}: using the local run in {folder}"));
        }
        self.on_this_machine(local).await
    }

    /// Resolves a name that no local run has.
    async fn on_cluster(&self, listing: &mut Listing) -> Result<JobHandle, Failure> {
        let name = &self.query.reference;
        // A command that calls a coordinator waits for one at the default address.
        if self.intent != Intent::Call && self.connection.has_no_cluster() {
            return Err(unknown_job_error(name));
        }
        let client = self.connection.client_for_cluster_job(name)?;
        let found = listing.find_or_pass_on(&client, self.query).await?;
        self.cluster_handle(client, found)
    }

    async fn on_this_machine(&self, local: LocalMatch) -> Result<JobHandle, Failure> {
        let location = match local.run {
            Some(run) if !local.is_running => Location::Stored(run),
            run => {
                let client = self.connection.client_for_local_run(&local.name)?;
                // The run may not have submitted its job yet, or may be exiting.
                let is_silent =
                    self.intent != Intent::Call && Box::pin(client.job(&local.name)).await.is_err();
                match run {
                    Some(run) if is_silent => Location::Stored(run),
                    run => Location::Running { client, run },
                }
            }
        };
        Ok(JobHandle {
            name: local.name,
            location,
            group: None,
            other_project: local.other_project,
            connection: self.connection.clone(),
        })
    }

    fn cluster_handle(&self, client: Client, found: ClusterMatch) -> Result<JobHandle, Failure> {
        Ok(JobHandle {
            group: found.group(self.query.scope)?.cloned(),
            name: found.name,
            location: Location::Cluster(client),
            other_project: found.other_project,
            connection: self.connection.clone(),
        })
    }
}

pub(super) fn mention_stored_name(typed: &str, stored: &str) {
    if stored != typed {
        eprint_once(&format!(
            "using job {stored}, which is this project's {typed}"
        ));
    }
}

pub(super) fn mention_other_project(name: &str, folder: Option<&str>) {
    if let Some(folder) = folder {
        eprint_once(&format!("job {name} belongs to the project in {folder}"));
    }
}

pub(super) fn has_local_run(name: &str, state: Option<&Path>) -> bool {
    find_local(name, Intent::Read, state).is_some()
}

/// Finds the local run that a name means.
fn find_local(name: &str, intent: Intent, state: Option<&Path>) -> Option<LocalMatch> {
    let stored = find_stored(name, state);
    let name = stored
        .as_ref()
        .map_or(name, |(run, _)| &run.name)
        .to_owned();
    let clusters = local_clusters::find(Purpose::Job(&name));
    let is_announced = clusters.iter().any(|it| it.is_running_job(&name));
    if let Some((run, candidates)) = stored {
        let is_running = is_announced && is_in_use(&run.folder);
        // A namesake in another state directory is meant only by a command that needs a coordinator.
        if is_running || !is_announced || intent != Intent::Call {
            return Some(LocalMatch {
                name,
                run: Some(run),
                is_running,
                standing: Standing::new(false, candidates.distance()),
                other_project: candidates.other_project(),
            });
        }
    }
    is_announced.then_some(LocalMatch {
        name,
        run: None,
        is_running: true,
        standing: Standing::new(false, None),
        other_project: None,
    })
}

/// Prefers the nearest project's run, and then one with checkpoints to a torchrun script.
fn find_stored(name: &str, state: Option<&Path>) -> Option<(StoredRun, Candidates)> {
    let state = std::path::absolute(state_folder(state).ok()?).ok()?;
    let folders = ["train", "run"].map(|kind| state.join(kind));
    let mut all = folders.map(|folder| (Candidates::of_local_runs(name, &folder), folder));
    all.sort_by_key(|(candidates, _)| Standing::new(false, candidates.distance()));
    all.into_iter().find_map(|(candidates, folder)| {
        let run = StoredRun::find_in(&folder, candidates.stored_name(name))?;
        Some((run, candidates))
    })
}
