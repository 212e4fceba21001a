//! The RPCs that measure the disk use of jobs, remove jobs, and release workers.

use muster_proto::v1;
use muster_proto::v1::files_client::FilesClient;
use muster_security::Channel;
use tonic::Status;

use super::{Client, random_id};
use crate::coordinators::is_retryable;
use crate::error::Error;

/// The size limit of a reply that lists all jobs.
const MAX_REPLY_BYTES: usize = 256 << 20;

const MAX_ATTEMPTS: u32 = 4;

impl Client {
    /// Returns the removed jobs whose files have not all been deleted.
    pub async fn pending_deletions(&self) -> Result<Vec<v1::PendingDeletion>, Error> {
        Ok(self.deletion_status().await?.deletions)
    }

    /// Returns those jobs and the folders that deletions have kept, without measuring any job.
    pub async fn deletion_status(&self) -> Result<v1::DiskUseReply, Error> {
        let call = self.coordinators.call_files(|rpc| async move {
            let request = v1::DiskUseRequest {
                jobs: Vec::new(),
                deletions_only: true,
            };
            let mut rpc = rpc.max_decoding_message_size(MAX_REPLY_BYTES);
            Ok(rpc.disk_use(request).await?.into_inner())
        });
        call.await
    }

    /// Measures the files of these jobs or, if there are none, of all that the caller may access.
    pub async fn disk_use(&self, jobs: Vec<String>) -> Result<v1::DiskUseReply, Error> {
        let request = v1::DiskUseRequest {
            jobs,
            deletions_only: false,
        };
        let call = self.call_slowly(|rpc| {
            let request = request.clone();
            let mut rpc = rpc.max_decoding_message_size(MAX_REPLY_BYTES);
            async move { Ok(rpc.disk_use(request).await?.into_inner()) }
        });
        Box::pin(call).await
    }

    /// Removes finished jobs that [`Self::disk_use`] has listed. Their files are deleted afterwards.
    pub async fn remove_jobs(&self, request: v1::RemoveJobsRequest) -> Result<(), Error> {
        let call = self.call_slowly(|mut rpc| {
            let request = request.clone();
            async move { rpc.remove_jobs(request).await.map(drop) }
        });
        Box::pin(call).await
    }

    /// Returns the jobs that retention would remove now, under the text of a policy file or else
    /// under the current policy.
    pub async fn plan_retention(
        &self,
        policy: Option<String>,
    ) -> Result<v1::PlanRetentionReply, Error> {
        let request = v1::PlanRetentionRequest { policy };
        let call = self.call_slowly(|rpc| {
            let request = request.clone();
            let mut rpc = rpc.max_decoding_message_size(MAX_REPLY_BYTES);
            async move { Ok(rpc.plan_retention(request).await?.into_inner()) }
        });
        Box::pin(call).await
    }

    /// Drains a worker. Fails with [`tonic::Code::FailedPrecondition`] if a job has a process on it.
    pub async fn drain_if_idle(&self, worker: &str, reason: &str) -> Result<v1::DrainReply, Error> {
        let request = v1::DrainRequest {
            request_id: random_id()?,
            drain: Some(v1::Drain {
                worker: worker.to_owned(),
                drains: true,
                reason: reason.to_owned(),
            }),
        };
        let call = self.coordinators.call_files(|mut rpc| {
            let request = request.clone();
            async move { Ok(rpc.drain_idle_worker(request).await?.into_inner()) }
        });
        call.await
    }

    /// Returns the drained workers that can be destroyed, and the files that would be lost with
    /// `workers` and all drained workers. The leader reads every job to answer.
    pub async fn release_status(&self, workers: Vec<String>) -> Result<v1::OnlyCopiesReply, Error> {
        let request = v1::OnlyCopiesRequest {
            workers,
            is_drain: true,
        };
        self.survey_copies(request).await
    }

    /// Tells the leader the state of an autoscaler's pools.
    pub async fn report_pools(&self, report: v1::PoolsReport) -> Result<(), Error> {
        let call = self.coordinators.call_files(|mut rpc| {
            let report = report.clone();
            async move { rpc.report_pools(report).await.map(drop) }
        });
        call.await
    }

    /// Removes a worker that is offline from the cluster's state.
    pub async fn remove_worker(&self, worker: &str) -> Result<(), Error> {
        let request = v1::RemoveWorkerRequest {
            request_id: random_id()?,
            worker: worker.to_owned(),
        };
        let call = self.call_slowly(|mut rpc| {
            let request = request.clone();
            async move { rpc.remove_worker(request).await.map(drop) }
        });
        Box::pin(call).await
    }

    /// Lists the checkpoints and outputs that would be lost with the requested workers.
    pub async fn only_copies(
        &self,
        request: v1::OnlyCopiesRequest,
    ) -> Result<Vec<v1::OnlyCopy>, Error> {
        Ok(self.survey_copies(request).await?.copies)
    }

    async fn survey_copies(
        &self,
        request: v1::OnlyCopiesRequest,
    ) -> Result<v1::OnlyCopiesReply, Error> {
        let call = self.call_slowly(|rpc| {
            let request = request.clone();
            let mut rpc = rpc.max_decoding_message_size(MAX_REPLY_BYTES);
            async move { Ok(rpc.only_copies(request).await?.into_inner()) }
        });
        Box::pin(call).await
    }

    /// Makes a call whose duration depends on the number of jobs and files.
    async fn call_slowly<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn(FilesClient<Channel>) -> F,
    ) -> Result<T, Error> {
        let mut retries = 1..MAX_ATTEMPTS;
        loop {
            // This finds the leader, and renews the certificate if necessary.
            let probe = self.coordinators.call(|mut rpc| async move {
                rpc.list_nodes(v1::ListNodesRequest {}).await.map(drop)
            });
            probe.await?;
            match call(self.coordinators.transfer_client()?).await {
                Ok(reply) => return Ok(reply),
                Err(status) if is_retryable(&status) && retries.next().is_some() => {}
                Err(status) => {
                    let code = status.code();
                    let reason = self.coordinators.rejection_message(&status);
                    return Err(Error::Refused { code, reason });
                }
            }
        }
    }
}
