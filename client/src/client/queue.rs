//! The queue's RPCs: changes to a job's scheduling settings, the policy, and usage.

use muster_proto::v1;

use super::{Client, random_id};
use crate::error::Error;

impl Client {
    /// Changes a job's priority or time limit, or holds or releases it.
    pub async fn update_job(&self, update: v1::JobUpdate) -> Result<v1::UpdateJobReply, Error> {
        let request = v1::UpdateJobRequest {
            request_id: random_id()?,
            update: Some(update),
        };
        self.coordinators
            .call(|mut rpc| {
                let request = request.clone();
                async move { Ok(rpc.update_job(request).await?.into_inner()) }
            })
            .await
    }

    /// Replaces the queue policy with the text of a policy file, or removes it.
    pub async fn set_policy(&self, text: Option<String>) -> Result<v1::SetPolicyReply, Error> {
        let request_id = random_id()?;
        let request = v1::SetPolicyRequest { request_id, text };
        self.coordinators
            .call(|mut rpc| {
                let request = request.clone();
                async move { Ok(rpc.set_policy(request).await?.into_inner()) }
            })
            .await
    }

    /// Returns the queue policy. Its `text` is `None` if no policy is configured.
    pub async fn policy(&self) -> Result<v1::Policy, Error> {
        self.coordinators
            .call(|mut rpc| {
                let request = self.read_request(v1::ShowPolicyRequest {});
                async move { Ok(rpc.show_policy(request).await?.into_inner()) }
            })
            .await
    }

    /// Returns the usage by user and team.
    pub async fn usage(&self) -> Result<v1::UsageReply, Error> {
        self.coordinators
            .call(|mut rpc| {
                let request = self.read_request(v1::ShowUsageRequest {});
                async move { Ok(rpc.show_usage(request).await?.into_inner()) }
            })
            .await
    }
}
