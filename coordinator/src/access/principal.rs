//! The caller of an RPC, as the gate has identified it.

use std::sync::Arc;

use muster_cluster::access::{AccessCommand, Actor, Role};
use muster_cluster::apply::Refusal;
use muster_cluster::command::Command;
use muster_cluster::ids::JobName;
use muster_coordinator_core::Coordinator;
use muster_proto::v1;
use muster_security::PeerCertificate;
use tonic::{Request, Status};

use crate::driver_handle::Handle;

/// The name in the audit log for a caller that `--allow-plaintext` admitted. No token can have it.
const PLAINTEXT_NAME: &str = "(plaintext)";

/// The caller of an RPC.
#[derive(Clone, Debug)]
pub(crate) enum Principal {
    /// Any caller of an open cluster.
    Open,
    /// A plaintext caller of a cluster that is being secured. It may do what it could before.
    Plaintext,
    /// A caller of an RPC that needs no identity.
    Anonymous,
    /// A caller with a certificate, or with a token if there is none.
    Identified(Actor, Option<Arc<PeerCertificate>>),
}

impl Principal {
    /// Returns the caller of a request.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let principal = request.extensions().get::<Self>().cloned();
        principal.ok_or_else(|| Status::internal("the caller was not identified"))
    }

    /// Returns the caller's verified identity, if it has one.
    pub(crate) fn identity(&self) -> Option<&Actor> {
        match self {
            Self::Identified(actor, _) => Some(actor),
            Self::Open | Self::Plaintext | Self::Anonymous => None,
        }
    }

    /// Returns the identity for the audit log; `None` on an open cluster.
    pub(crate) fn actor(&self) -> Option<Actor> {
        match self {
            Self::Plaintext => Some(Actor::new(Role::Admin, PLAINTEXT_NAME)),
            _ => self.identity().cloned(),
        }
    }

    /// Whether the caller may access the jobs of `owner`.
    pub(crate) fn can_access_job_of(&self, owner: &str) -> bool {
        self.identity()
            .is_none_or(|actor| actor.can_access_job_of(owner))
    }

    /// Returns the stored name of the job that the caller means. An invalid or unknown name is
    /// not an error. Call this once per request, before [`Self::check_job`].
    pub(crate) async fn resolve_job(&self, driver: &Handle, text: &str) -> Result<String, Status> {
        let caller = self.clone();
        let text = text.to_owned();
        // Daemons use stored names, and an open cluster has one namespace.
        let is_machine = self.identity().is_some_and(|it| it.role.is_machine());
        if is_machine || matches!(self, Self::Open) && !text.contains(['/', '@']) {
            return Ok(text);
        }
        driver
            .read_linearizable(move |coordinator, _| caller.resolve_job_in(coordinator, &text))
            .await?
    }

    /// Like [`Self::resolve_job`], as part of another read.
    pub(crate) fn resolve_job_in(
        &self,
        coordinator: &Coordinator,
        text: &str,
    ) -> Result<String, Status> {
        let Some(name) = JobName::from_reference(text) else {
            return Ok(text.to_owned());
        };
        self.check_reference(&name)?;
        let stored = coordinator.replicated().resolve_name(self.identity(), name);
        Ok(stored.map_err(Status::invalid_argument)?.to_string())
    }

    /// Refuses a name with a user whose jobs the caller may not access. The answer does not depend
    /// on whether the job exists, which would reveal who owns a name.
    pub(crate) fn check_reference(&self, name: &JobName) -> Result<(), Status> {
        name.user()
            .map_or(Ok(()), |user| self.check_job(name.as_str(), user))
    }

    /// Returns the view of a job, with a name that the caller can use in other requests.
    pub(crate) fn job_view(&self, coordinator: &Coordinator, stored: &str) -> Option<v1::JobView> {
        self.renamed(coordinator, coordinator.view().job_view(stored)?)
    }

    /// Replaces the stored name in a view with one that the caller can use in other requests.
    pub(crate) fn renamed(
        &self,
        coordinator: &Coordinator,
        mut view: v1::JobView,
    ) -> Option<v1::JobView> {
        let stored = JobName::new(&view.job).ok()?;
        let name = coordinator
            .replicated()
            .name_for(self.identity(), stored, &view.owner);
        view.job = name.to_string();
        Some(view)
    }

    /// Checks that the caller may access `job`, which belongs to `owner`.
    pub(crate) fn check_job(&self, job: &str, owner: &str) -> Result<(), Status> {
        if self.can_access_job_of(owner) {
            return Ok(());
        }
        let refusal = Refusal::ForeignJob(job.to_owned());
        Err(Status::permission_denied(refusal.to_string()))
    }

    /// Checks that a worker or coordinator uses the name in its certificate.
    pub(crate) fn check_name(&self, claimed: &str) -> Result<(), Status> {
        match self.identity() {
            Some(actor) if actor.name != claimed => Err(Status::permission_denied(format!(
                "this certificate belongs to {actor}, and cannot be used as {claimed:?}; join with \
                 a new token to use that name"
            ))),
            _ => Ok(()),
        }
    }

    /// Adds a request that is not a command to the audit log, before it is carried out. Does
    /// nothing on an open cluster.
    pub(crate) async fn audit(
        &self,
        driver: &Handle,
        action: &str,
        target: String,
    ) -> Result<(), Status> {
        if let Some(actor) = self.actor() {
            let action = action.to_owned();
            let record = Command::Access(AccessCommand::Record { action, target });
            driver.apply(None, Some(actor), record).await?;
        }
        Ok(())
    }
}
