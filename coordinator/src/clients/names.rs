//! Chooses the stored name of a submitted job, and resolves its dependencies. See ADR 54.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};

use muster_cluster::access::{Actor, Role, check_name};
use muster_cluster::command::Submission;
use muster_cluster::ids::JobName;
use muster_cluster::job::JobSpec;
use muster_cluster::job::queue::Condition;
use muster_coordinator_core::Coordinator;
use muster_filestore::names;
use muster_proto::{convert, v1};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::{ClientsService, invalid_argument};
use crate::access::Principal;

/// The permits of one name. A submission takes all of them for exclusive access.
const NUM_PERMITS: u32 = 1024;

/// Keeps other submissions of a name away from one that looks whether the name is free. Ownership
/// does not depend on this: it is checked again when a submission is applied.
#[derive(Debug, Default)]
pub(crate) struct NameLocks(std::sync::Mutex<BTreeMap<JobName, Arc<Semaphore>>>);

impl NameLocks {
    /// Locks the names of jobs, and those of the arrays that they must not clash with. Keep the
    /// result until the submissions are applied.
    pub(super) async fn lock(
        &self,
        caller: &Principal,
        jobs: Vec<(&JobSpec, Option<v1::Precondition>)>,
    ) -> Vec<OwnedSemaphorePermit> {
        let looks_up_names = caller.identity().is_some()
            || jobs.iter().any(|(_, precondition)| precondition.is_some());
        let num_permits = if looks_up_names { NUM_PERMITS } else { 1 };
        // A fixed order prevents deadlocks.
        let mut names = BTreeSet::new();
        for (spec, precondition) in jobs {
            names.insert(spec.name.clone());
            names.extend(precondition.and_then(|it| unused_array(spec, it)));
        }
        let mut guards = Vec::new();
        for lock in self.get(names) {
            let guard = lock.acquire_many_owned(num_permits).await;
            guards.push(guard.expect("the semaphore is never closed"));
        }
        guards
    }

    fn get(&self, names: BTreeSet<JobName>) -> Vec<Arc<Semaphore>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        let new_lock = || Arc::new(Semaphore::new(NUM_PERMITS as usize));
        let get = |name| Arc::clone(locks.entry(name).or_insert_with(new_lock));
        names.into_iter().map(get).collect()
    }
}

/// Returns the array name that the submitter found unused, and that the job's name starts with.
fn unused_array(spec: &JobSpec, precondition: v1::Precondition) -> Option<JobName> {
    let prefix = spec.name.array_prefix()?;
    JobName::new(prefix)
        .ok()
        .filter(|_| precondition.is_new_name)
}

/// The use of a name, from one user's point of view.
enum NameUse {
    /// The user's job, which has this stored name.
    Own(JobName),
    Taken,
    Free,
}

impl ClientsService {
    /// Returns the stored name for a command, whose authorization is checked when it is applied.
    pub(super) async fn stored_name(
        &self,
        caller: &Principal,
        text: &str,
    ) -> Result<JobName, Status> {
        // The refusal must reach the audit log.
        if let Some(name) = JobName::from_reference(text)
            && caller.check_reference(&name).is_err()
        {
            return Ok(name);
        }
        let name = caller.resolve_job(&self.driver, text).await?;
        convert::job_name(&name).map_err(invalid_argument)
    }

    /// Replaces the names in a submission with stored ones.
    pub(super) async fn assign_names(
        &self,
        caller: &Principal,
        submission: &mut Submission,
        spec: &mut JobSpec,
    ) -> Result<(), Status> {
        // The private cluster of a run has one user, whose name may change between runs.
        let is_launcher = |actor: &Actor| submission.has_no_processes && actor.role == Role::Admin;
        if let Some(actor) = caller.identity().filter(|actor| !is_launcher(actor)) {
            spec.name = self.choose_name(actor, submission, &spec.name).await?;
        }
        if spec.name.user().is_some() {
            // Two users' jobs stay apart even if both name the same checkpoint folder.
            (submission.found).take_if(|found| found.provenance.is_foreign_to(&spec.owner));
        }
        if let Some(parent) = submission.branch.as_mut().and_then(|it| it.parent.as_mut()) {
            caller.check_reference(parent)?;
            *parent = self.stored_name(caller, parent.as_str()).await?;
        }
        for dependency in spec.queue.after.keys() {
            caller.check_reference(dependency)?;
        }
        if !spec.queue.after.is_empty() {
            let actor = caller.identity().cloned();
            let job = spec.clone();
            let after = self.driver.read_linearizable(move |coordinator, _| {
                resolve_dependencies(coordinator, actor.as_ref(), &job)
            });
            spec.queue.after = after.await?.map_err(Status::invalid_argument)?;
        }
        Ok(())
    }

    /// Refuses a submission if another one has used its name since the client chose that.
    pub(super) async fn check_precondition(
        &self,
        caller: &Principal,
        request: &[u8],
        spec: &JobSpec,
        precondition: v1::Precondition,
    ) -> Result<(), Status> {
        let request = convert::request_id(request).map_err(invalid_argument)?;
        let array = unused_array(spec, precondition);
        let new = spec.clone();
        let owner = caller.identity().map(|actor| actor.name.clone());
        let is_met = self.driver.read_linearizable(move |coordinator, _| {
            let is_retry = request.is_some_and(|it| coordinator.state().response_to(it).is_some());
            let history = coordinator.job(&new.name).map_or(0, |job| job.history.0);
            let has_clash = array.is_some_and(|it| {
                coordinator
                    .replicated()
                    .has_name_clash(&it, &new, owner.as_deref())
            });
            is_retry || history == precondition.history && !has_clash
        });
        if is_met.await? {
            return Ok(());
        }
        Err(Status::already_exists(format!(
            "another command has just submitted job {}; try again",
            spec.name
        )))
    }

    async fn choose_name(
        &self,
        actor: &Actor,
        submission: &Submission,
        name: &JobName,
    ) -> Result<JobName, Status> {
        let Some(qualified) = name.with_user(&actor.name) else {
            return Ok(name.clone());
        };
        let user = actor.clone();
        let wanted = name.clone();
        let name_use = self
            .driver
            .read_linearizable(move |it, _| find_use(it, &user, wanted));
        let fork_copy = submission
            .found
            .as_ref()
            .filter(|_| submission.branch.is_some());
        let is_qualified = match (
            name_use.await?,
            fork_copy.and_then(|it| it.manifests.last()),
        ) {
            (NameUse::Own(stored), _) => return Ok(stored),
            // A fork's checkpoint is already stored under one of the two names.
            (_, Some(copy)) => {
                names::job_of(&names::manifest_folder(&copy.folder)) == Some(qualified.as_str())
            }
            (NameUse::Taken, None) => true,
            (NameUse::Free, None) => self.records.require_suffix(&qualified).await?,
        };
        Ok(if is_qualified {
            qualified
        } else {
            name.clone()
        })
    }
}

fn find_use(coordinator: &Coordinator, actor: &Actor, name: JobName) -> NameUse {
    if let Some(stored) = coordinator.replicated().job_of_user(&actor.name, &name) {
        return NameUse::Own(stored);
    }
    match coordinator.job(&name) {
        None => NameUse::Free,
        // Admins continue the jobs from before the cluster was secured whose owner cannot log in.
        Some(job) if actor.role == Role::Admin && check_name(&job.spec.owner).is_err() => {
            NameUse::Own(name)
        }
        Some(_) => NameUse::Taken,
    }
}

fn resolve_dependencies(
    coordinator: &Coordinator,
    caller: Option<&Actor>,
    spec: &JobSpec,
) -> Result<BTreeMap<JobName, Condition>, String> {
    let existing = coordinator.job(&spec.name);
    let was_listed = |name: &JobName| {
        existing
            .as_ref()
            .is_some_and(|job| job.spec.queue.after.contains_key(name))
    };
    let mut after = BTreeMap::new();
    for (name, condition) in &spec.queue.after {
        // A name keeps its meaning for this job after the dependency has been removed.
        let listed = name
            .with_user(name.user().unwrap_or(&spec.owner))
            .filter(was_listed);
        let stored = coordinator
            .replicated()
            .resolve_name(caller, listed.unwrap_or_else(|| name.clone()))?;
        if after
            .insert(stored, *condition)
            .is_some_and(|other| other != *condition)
        {
            return Err(format!(
                "job {name} is listed with two conditions; keep one"
            ));
        }
    }
    Ok(after)
}
