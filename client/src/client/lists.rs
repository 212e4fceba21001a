//! Lists jobs: all of them, those that match a filter, or those that have changed.

use muster_proto::v1;

use super::Client;
use crate::error::Error;

/// The page size of a request that sets none.
const JOBS_PER_PAGE: u32 = 2_000;

/// The pages of the list that was passed to [`Client::job_pages`].
#[derive(Debug)]
pub struct JobPages<'a> {
    client: &'a Client,
    /// The request for the next page, unless the last one has arrived.
    request: Option<v1::ListJobsRequest>,
}

impl JobPages<'_> {
    /// Returns the next page, or `None` after the last one.
    ///
    /// # Errors
    /// Returns an error if no coordinator responds or the request is rejected.
    pub async fn next(&mut self) -> Result<Option<v1::ListJobsReply>, Error> {
        let Some(request) = &mut self.request else {
            return Ok(None);
        };
        let reply = self.client.coordinators.call(|mut rpc| {
            let request = self.client.read_request(request.clone());
            async move { Ok(rpc.list_jobs(request).await?.into_inner()) }
        });
        let reply = reply.await?;
        match reply.jobs.last().filter(|_| reply.more) {
            Some(last) => request.behind.clone_from(&last.job),
            None => self.request = None,
        }
        Ok(Some(reply))
    }

    /// Returns the next page, with the jobs of all later pages.
    ///
    /// # Errors
    /// Returns an error if no coordinator responds or the request is rejected.
    pub async fn merge(mut self) -> Result<v1::ListJobsReply, Error> {
        let mut list = self.next().await?.unwrap_or_default();
        while let Some(page) = self.next().await? {
            list.jobs.extend(page.jobs);
        }
        list.more = false;
        Ok(list)
    }
}

impl Client {
    /// Returns a summary of every job.
    pub async fn jobs(&self) -> Result<Vec<v1::JobView>, Error> {
        self.jobs_matching(v1::JobFilter::default()).await
    }

    /// Returns a summary of the jobs that match a filter. A coordinator up to 0.6.0 returns all.
    pub async fn jobs_matching(&self, filter: v1::JobFilter) -> Result<Vec<v1::JobView>, Error> {
        let request = v1::ListJobsRequest {
            filter: Some(filter),
            ..v1::ListJobsRequest::default()
        };
        Ok(self.job_pages(request).merge().await?.jobs)
    }

    /// Returns every job with its ranks, worlds and checkpoints.
    pub async fn jobs_with_details(&self) -> Result<Vec<v1::JobView>, Error> {
        let request = v1::ListJobsRequest {
            whole: true,
            ..v1::ListJobsRequest::default()
        };
        Ok(self.job_pages(request).merge().await?.jobs)
    }

    /// Lists jobs page by page, with one call for each page.
    #[must_use]
    pub fn job_pages(&self, mut request: v1::ListJobsRequest) -> JobPages<'_> {
        if request.limit == 0 {
            request.limit = JOBS_PER_PAGE;
        }
        JobPages {
            client: self,
            request: Some(request),
        }
    }
}
