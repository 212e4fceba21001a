//! The first and the last step in releasing a machine: draining its worker if that is idle, and
//! removing the worker's record. In between, `files::only_copies` says when it can be destroyed.

use std::sync::Arc;

use muster_cluster::command::{Command, RemovalCommand};
use muster_cluster::copies;
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::state::FileRef;
use muster_proto::{convert, v1};
use tonic::Status;

use crate::access::Principal;
use crate::driver_handle::Handle;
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
    let online = driver.read_linearizable(|it, _| it.online_workers());
    if online.await?.contains(worker.as_str()) {
        let message = format!("worker {worker} is online; stop it before you remove it");
        return Err(Status::failed_precondition(message));
    }
    let command = removal::command(RemovalCommand::Worker(worker.clone()));
    driver.apply(id, caller.actor(), command).await?;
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

/// Returns the jobs that list a worker among the holders of a file.
async fn jobs_held_by(driver: &Handle, worker: String) -> Result<Vec<JobName>, Status> {
    let read = driver.read_local(|it, _| (it.snapshot(), Arc::clone(&it.options().resolve_job)));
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
