//! The queue's RPCs: changes to a job's scheduling settings, the policy, and usage.

use std::sync::Arc;

use muster_cluster::access::LoginLifetime;
use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::policy::Policy;
use muster_cluster::quantity::format_duration_ms;
use muster_proto::{JobState, convert, v1};
use tonic::{Request, Status};

use super::{ClientsService, invalid_argument};
use crate::access::Principal;
use crate::driver_handle::Consistency;

impl ClientsService {
    pub(super) async fn change_job(
        &self,
        request: Request<v1::UpdateJobRequest>,
    ) -> Result<v1::UpdateJobReply, Status> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let update = (request.update)
            .ok_or_else(|| Status::invalid_argument("the request does not specify a job"))?;
        let resolved = v1::JobUpdate {
            job: caller.resolve_job(&self.driver, &update.job).await?,
            ..update.clone()
        };
        let command = Command::Queue(convert::job_update(&resolved).map_err(invalid_argument)?);
        let before = self
            .existing_job(&caller, Consistency::Linearizable, &update.job)
            .await?;
        self.apply(&caller, &request.request_id, command).await?;
        let message = update_reply(&update, &before);
        Ok(v1::UpdateJobReply { message })
    }

    pub(super) async fn change_policy(
        &self,
        request: Request<v1::SetPolicyRequest>,
    ) -> Result<v1::SetPolicyReply, Status> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let policy = request.text.map(|text| Policy::parse(&text, "policy"));
        let policy = policy.transpose();
        let policy = policy.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let policy = policy.unwrap_or_default();
        self.check_own_login(&caller, &policy)?;
        let command = Command::Queue(QueueCommand::SetPolicy(Arc::new(policy)));
        self.apply(&caller, &request.request_id, command).await?;
        let notes = (self.driver).read_local(|coordinator, _| coordinator.view().policy_notes());
        let notes = notes.await?;
        Ok(v1::SetPolicyReply { notes })
    }

    /// Refuses a policy that would lock out the admin who sets it.
    fn check_own_login(&self, caller: &Principal, policy: &Policy) -> Result<(), Status> {
        let Principal::Identified(_, Some(peer)) = caller else {
            return Ok(());
        };
        let lifetime = LoginLifetime(policy.login_lifetime_ms);
        let now_ms = self.driver.token_time_ms();
        let view = self.driver.access_view();
        let login = view.access.credential(&peer.key);
        if login.is_some_and(|login| lifetime.check_login(login, now_ms).is_err()) {
            return Err(Status::failed_precondition(
                "login_lifetime would end your own login at once; log in again with a token from \
                 `muster token create --role admin --user NAME`, and then set the policy",
            ));
        }
        Ok(())
    }

    pub(super) async fn read_policy(&self, consistency: Consistency) -> Result<v1::Policy, Status> {
        let policy = self.driver.read(consistency, |coordinator, _| {
            Arc::clone(&coordinator.state().policy)
        });
        Ok(policy.await?.as_ref().into())
    }

    pub(super) async fn read_usage(
        &self,
        request: Request<v1::ShowUsageRequest>,
    ) -> Result<v1::UsageReply, Status> {
        let caller = Principal::of(&request)?;
        let usage = self
            .driver
            .read(Consistency::of(&request), move |coordinator, now| {
                coordinator
                    .view()
                    .usage_view(now, |user| caller.can_access_job_of(user))
            });
        usage.await
    }
}

/// Describes a change to a job. `before` is the job's view from before the change.
fn update_reply(update: &v1::JobUpdate, before: &v1::JobView) -> String {
    let was_held = before.queue.as_ref().is_some_and(|queue| queue.held);
    let hold = update.held.map(|is_held| match (is_held, was_held) {
        (true, _) if before.is_storing_outputs => {
            "ends once its outputs are stored; nothing changes"
        }
        (true, _) if before.state == JobState::Running => {
            "is held; it saves a checkpoint and returns to the queue until it is released"
        }
        (true, _) => "is held until it is released",
        (false, true) => "is released",
        (false, false) => "is not held; nothing changes",
    });
    let changes = [
        (update.priority).map(|priority| format!("has priority {priority}")),
        (update.time_limit_ms).map(|ms| format!("has a time limit of {}", format_duration_ms(ms))),
        hold.map(str::to_owned),
    ];
    match changes.into_iter().flatten().collect::<Vec<_>>() {
        changes if changes.is_empty() => format!("job {} is unchanged", update.job),
        changes => format!("job {} {}", update.job, changes.join(" and ")),
    }
}
