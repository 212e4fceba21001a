//! Tests of job lists that are too large for one message.

use muster_proto::v1;
use muster_proto::v1::clients_client::ClientsClient;
use tonic::transport::Channel;

use crate::common::{self, Cluster};

/// Returns the number of jobs to submit and cancel, which the `JOBS` environment variable
/// overrides.
fn num_jobs() -> usize {
    let value = std::env::var("JOBS").ok();
    value.map_or(1_200, |number| number.parse().unwrap())
}

/// Number of jobs submitted concurrently.
const CONCURRENCY: usize = 64;

async fn submit_and_cancel(mut client: ClientsClient<Channel>, number: usize) {
    let name = format!("job-{number:06}");
    let request = v1::SubmitRequest {
        secrets: Default::default(),
        request_id: Vec::new(),
        submit: Some(common::submit(&name)),
    };
    client.submit_job(request).await.unwrap();
    let stop = v1::StopRequest {
        request_id: Vec::new(),
        stop: Some(v1::Stop {
            job: name,
            why: v1::StopReason::Cancelled.into(),
        }),
    };
    client.stop_job(stop).await.unwrap();
}

/// Fetches all jobs page by page, and returns them with the number of pages.
async fn list_all(cluster: &Cluster, leader: u64, with_details: bool) -> (Vec<v1::JobView>, usize) {
    let mut jobs: Vec<v1::JobView> = Vec::new();
    for num_pages in 1.. {
        let request = v1::ListJobsRequest {
            limit: 500,
            behind: jobs.last().map(|job| job.job.clone()).unwrap_or_default(),
            whole: with_details,
            ..v1::ListJobsRequest::default()
        };
        // By default, a client accepts messages of up to 4 MiB.
        let reply = cluster.client(leader).list_jobs(request).await;
        let reply = reply.unwrap().into_inner();
        jobs.extend(reply.jobs);
        if !reply.more {
            return (jobs, num_pages);
        }
    }
    unreachable!()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_finished_jobs_are_listed_in_pages() {
    let cluster = Cluster::new(1);
    let leader = cluster.leader().await;
    let client = cluster.client(leader);
    let numbers: Vec<usize> = (0..num_jobs()).collect();
    for batch in numbers.chunks(CONCURRENCY) {
        let batch = batch
            .iter()
            .map(|number| submit_and_cancel(client.clone(), *number));
        join_all(batch).await;
    }
    let expected: Vec<String> = numbers
        .iter()
        .map(|number| format!("job-{number:06}"))
        .collect();
    for with_details in [false, true] {
        let (jobs, num_pages) = list_all(&cluster, leader, with_details).await;
        assert!(num_pages >= num_jobs() / 500, "{num_pages}");
        assert!(jobs.iter().all(|job| job.state == "cancelled"));
        let names: Vec<String> = jobs.into_iter().map(|job| job.job).collect();
        assert_eq!(names, expected);
    }
    // A client that does not paginate gets the whole list in one reply, if it fits.
    let legacy_client = cluster.client(leader).max_decoding_message_size(64 << 20);
    let reply = { legacy_client }
        .list_jobs(v1::ListJobsRequest::default())
        .await;
    let reply = reply.unwrap().into_inner();
    assert_eq!((reply.jobs.len(), reply.more), (num_jobs(), false));
}

/// Waits for all of the futures to complete.
async fn join_all(futures: impl Iterator<Item = impl Future<Output = ()>>) {
    let mut futures: Vec<_> = futures.map(Box::pin).collect();
    std::future::poll_fn(|context| {
        futures.retain_mut(|future| future.as_mut().poll(context).is_pending());
        if futures.is_empty() {
            std::task::Poll::Ready(())
        } else {
            std::task::Poll::Pending
        }
    })
    .await;
}
