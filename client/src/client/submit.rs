//! Submits jobs, one at a time or many in one request.

use std::collections::BTreeMap;

use muster_proto::v1;
use tonic::Code;

use super::{Client, random_id};
use crate::error::Error;

impl Client {
    /// Submits a job.
    pub async fn submit(&self, submit: v1::Submit) -> Result<v1::SubmitReply, Error> {
        self.submit_with_secrets(submit, BTreeMap::new()).await
    }

    /// Submits a job with secrets: environment variables that only its ranks receive. They are sent
    /// only over TLS, to a secure cluster.
    pub async fn submit_with_secrets(
        &self,
        submit: v1::Submit,
        secrets: BTreeMap<String, Vec<u8>>,
    ) -> Result<v1::SubmitReply, Error> {
        self.check_secrets(&secrets).await?;
        let request = to_request(submit, secrets)?;
        self.coordinators
            .call(|mut rpc| {
                let request = request.clone();
                async move { Ok(rpc.submit_job(request).await?.into_inner()) }
            })
            .await
    }

    /// Submits up to 1,000 jobs in one request, in order, and gives each of them the secrets.
    /// Returns the result of each job. The jobs after an invalid one have none, and are not
    /// submitted. A coordinator of 0.6.0 [does not support](Error::is_unsupported) this.
    pub async fn submit_many(
        &self,
        jobs: Vec<v1::Submit>,
        secrets: &BTreeMap<String, Vec<u8>>,
    ) -> Result<Vec<Result<v1::SubmitReply, Error>>, Error> {
        self.check_secrets(secrets).await?;
        let jobs = jobs.into_iter().map(|job| to_request(job, secrets.clone()));
        let jobs = jobs.collect::<Result<_, _>>()?;
        let request = v1::SubmitJobsRequest { jobs };
        let reply = self.coordinators.call(|mut rpc| {
            let request = request.clone();
            async move { Ok(rpc.submit_jobs(request).await?.into_inner()) }
        });
        let results = reply.await?.results.into_iter().map(|result| {
            result.reply.ok_or(Error::Refused {
                code: Code::from_i32(result.code),
                reason: result.message,
            })
        });
        Ok(results.collect())
    }

    async fn check_secrets(&self, secrets: &BTreeMap<String, Vec<u8>>) -> Result<(), Error> {
        if secrets.is_empty() {
            return Ok(());
        }
        // The first call may select a login.
        self.who_am_i().await?;
        if self.connector().is_secure() {
            return Ok(());
        }
        Err(Error::Refused {
            code: Code::FailedPrecondition,
            reason: "secrets are sent only to a secure cluster: start its coordinators with \
                     --secure, or set the variable in the environment of its workers"
                .to_owned(),
        })
    }
}

fn to_request(
    submit: v1::Submit,
    secrets: BTreeMap<String, Vec<u8>>,
) -> Result<v1::SubmitRequest, Error> {
    Ok(v1::SubmitRequest {
        request_id: random_id()?,
        submit: Some(submit),
        secrets,
    })
}
