//! Checks that a request is valid, and that its caller may connect to the job.

use muster_cluster::access::Role;
use muster_cluster::ids::JobName;
use muster_coordinator_core::ExecTarget;
use muster_proto::v1;
use tonic::Status;

use super::audit::Kind;
use crate::access::Principal;
use crate::driver_handle::Handle;

/// Returns the process of the requested rank, if the caller may connect to its job.
pub(super) async fn authorize(
    driver: &Handle,
    caller: &Principal,
    request: &v1::ExecRequest,
) -> Result<ExecTarget, Status> {
    check_role(caller)?;
    let name = request.job.clone();
    let rank = request.rank;
    let found = driver.read_linearizable(move |coordinator, _| {
        let job_name = JobName::new(&name).ok()?;
        let job = coordinator.job(&job_name)?;
        Some((
            job.spec.owner.clone(),
            coordinator.view().exec_target(&name, rank),
        ))
    });
    let job = &request.job;
    let (owner, target) = found.await?.ok_or_else(|| {
        Status::not_found(format!(
            "no job named {job:?}; run `muster ps` to list jobs"
        ))
    })?;
    // Check access first, so that only an authorized caller learns about the ranks.
    caller.check_job(job, &owner)?;
    target.map_err(Status::failed_precondition)
}

/// Refuses viewers. The gate admits them only so that their attempts reach the audit log.
pub(super) fn check_role(caller: &Principal) -> Result<(), Status> {
    match caller.identity() {
        Some(actor) if !matches!(actor.role, Role::Submitter | Role::Admin) => {
            Err(Status::permission_denied(format!(
                "{actor} is not allowed to connect to a job, which requires the role submitter or \
                 admin"
            )))
        }
        _ => Ok(()),
    }
}

/// Checks the port, by which the worker tells the two kinds of request apart.
pub(super) fn check_port(kind: Kind, port: u32) -> Result<(), Status> {
    match (kind, port) {
        (Kind::Command, 0) | (Kind::Port, 1..=65_535) => Ok(()),
        (Kind::Command, _) => Err(Status::invalid_argument("a command takes no port")),
        (Kind::Port, _) => Err(Status::invalid_argument(format!(
            "invalid port {port}; expected 1 to 65535"
        ))),
    }
}
