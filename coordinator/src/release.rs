//! The first and the last step in releasing a machine: draining its worker if that is idle, and
//! removing the worker's record. In between, `files::only_copies` says when it can be destroyed.

use std::sync::Arc;

use muster_cluster::access::{AccessCommand, Actor, RevokeTarget, Role, short_id};
use muster_cluster::command::{Command, RemovalCommand};
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::state::FileRef;
use muster_cluster::{copies, pools};
use muster_coordinator_core::{Coordinator, Input};
use muster_proto::{convert, v1};
use tonic::Status;

use crate::access::Principal;
use crate::driver_handle::{Call, Handle};
use crate::{removal, replies};

/// The maximum length of a drain's reason.
const MAX_REASON_CHARS: usize = 200;

/// The number of jobs whose holders one log entry changes. Applying it decodes each of them.
const MAX_JOBS_PER_ENTRY: usize = 64;

pub(crate) fn check_drain_reason(reason: &str) -> Result<(), Status> {
    if reason.chars().count() > MAX_REASON_CHARS || reason.contains(char::is_control) {
        return Err(Status::invalid_argument(format!(
            "--reason: expected one line of at most {MAX_REASON_CHARS} characters"
        )));
    }
    Ok(())
}

pub(crate) async fn drain_if_idle(
    driver: &Handle,
    caller: &Principal,
    request: v1::DrainRequest,
) -> Result<v1::DrainReply, Status> {
    let id = convert::request_id(&request.request_id).map_err(invalid)?;
    let drain = request.drain.filter(|drain| drain.drains);
    let drain = drain.ok_or_else(|| invalid("the request does not specify a node to drain"))?;
    let worker = WorkerName::new(&drain.worker).map_err(invalid)?;
    check_drain_reason(&drain.reason)?;
    let command = Command::DrainIfIdle {
        worker: worker.clone(),
        reason: drain.reason,
    };
    driver.apply(id, caller.actor(), command).await?;
    let reason = driver.read_local(move |it, _| it.state().drain_reasons.get(&worker).cloned());
    Ok(v1::DrainReply {
        message: replies::drain_reply(&drain.worker, true, &[]),
        jobs: Vec::new(),
        reason: reason.await?.unwrap_or_default(),
    })
}

pub(crate) async fn remove_worker(
    driver: &Handle,
    caller: &Principal,
    request: v1::RemoveWorkerRequest,
) -> Result<(), Status> {
    let id = convert::request_id(&request.request_id).map_err(invalid)?;
    let worker = WorkerName::new(&request.worker).map_err(invalid)?;
    let online = driver.read_linearizable(|it, _| it.view().online_workers());
    if online.await?.contains(worker.as_str()) {
        let message = format!("worker {worker} is online; stop it before you remove it");
        return Err(Status::failed_precondition(message));
    }
    let name = worker.clone();
    let login = driver.read_local(move |it, _| login_of_destroyed_machine(it, &name));
    let login = login.await?;
    let command = removal::command(RemovalCommand::Worker(worker.clone()));
    driver.apply(id, caller.actor(), command).await?;
    if let Some(id) = login {
        let command = Command::Access(AccessCommand::Revoke {
            target: RevokeTarget::Id(id),
            keeps_credentials: false,
        });
        driver.apply(None, caller.actor(), command).await?;
    }
    // After a failover, the client's retry gets the cached response above and continues here.
    for jobs in jobs_held_by(driver, request.worker)
        .await?
        .chunks(MAX_JOBS_PER_ENTRY)
    {
        let command = removal::command(RemovalCommand::Holder {
            worker: worker.clone(),
            jobs: jobs.to_vec(),
        });
        driver.apply(None, None, command).await?;
    }
    Ok(())
}

/// Passes an autoscaler's report to the leader.
pub(crate) async fn report_pools(
    driver: &Handle,
    mut report: v1::PoolsReport,
) -> Result<(), Status> {
    driver.leadership().borrow().require_leader()?;
    let waiting_jobs = std::mem::take(&mut report.waiting_jobs).into_iter();
    let stored_name = |job: String| JobName::from_reference(&job).map_or(job, |it| it.to_string());
    report.waiting_jobs = waiting_jobs
        .map(|(job, note)| (stored_name(job), note))
        .collect();
    Ok(driver.call(Call::Input(Input::Pools(report))).await?)
}

/// Returns the id of the login of a pool's machine. A copy of its disk could otherwise join. A login
/// from after the worker went offline belongs to the next machine with that name.
fn login_of_destroyed_machine(coordinator: &Coordinator, worker: &WorkerName) -> Option<String> {
    pools::pool_of(worker.as_str(), &coordinator.replicated().cluster_tag())?;
    let state = coordinator.state();
    let actor = Actor::new(Role::Worker, worker.as_str());
    let credential = state.access.valid_credential(&actor)?;
    let is_new =
        coordinator.view().age_ms(credential.created_ms) < coordinator.view().silence_ms(worker);
    (!is_new).then(|| short_id(&credential.key))
}

/// Returns the jobs that list a worker among the holders of a file.
async fn jobs_held_by(driver: &Handle, worker: String) -> Result<Vec<JobName>, Status> {
    let read = driver.read_local(|it, _| {
        (
            it.replicated().snapshot(),
            Arc::clone(&it.options().resolve_job),
        )
    });
    let (snapshot, resolve_job) = read.await?;
    let search = crate::task::spawn_blocking(move || {
        let is_held = |file: &FileRef| file.holders.contains(&worker);
        let jobs = snapshot.jobs(&resolve_job);
        let held = jobs.filter(|(job, _)| copies::checkpoint_files(job).any(is_held));
        held.map(|(job, _)| job.spec.name.clone()).collect()
    });
    search
        .await
        .map_err(|error| Status::internal(error.to_string()))
}

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}
