//! Paginates the job list so that each page fits in a message. A job's details, such as its ranks
//! and checkpoints, are included only if the client asks for them.

use std::collections::BTreeSet;

use muster_cluster::ids::JobName;
use muster_cluster::state::Phase;
use muster_coordinator_core::Coordinator;
use muster_proto::v1;
use prost::Message as _;
use tonic::Status;

use crate::access::Principal;
use crate::driver_handle::{Consistency, Handle};

/// Maximum number of jobs read at a time, so that a long list does not delay the state machine's
/// timer ticks.
const MAX_VIEWS_PER_CALL: usize = 100;

/// The page size limit in bytes. The last job on a page may exceed it.
const MAX_PAGE_BYTES: usize = 3 << 20;

/// Maximum reply size for older builds, which do not paginate.
const MAX_LEGACY_REPLY_BYTES: usize = 60 << 20;

/// Returns one page of the job list, or the whole list for an older build that does not paginate.
/// The list has only the jobs that `caller` may access.
pub(super) async fn jobs(
    driver: &Handle,
    caller: &Principal,
    consistency: Consistency,
    request: v1::ListJobsRequest,
) -> Result<v1::ListJobsReply, Status> {
    let is_legacy = request.limit == 0;
    let limit = match request.limit {
        0 => usize::MAX,
        limit => limit as usize,
    };
    let after = request.behind;
    // The owners are not known yet, so a submitter's page may need any number of names.
    let num_names = if caller.can_access_job_of("") {
        limit
    } else {
        usize::MAX
    };
    let names = driver.read(consistency, move |coordinator, _| {
        // The previous page may have added the owner to its last name.
        let stored = JobName::new(&after)
            .ok()
            .and_then(|name| coordinator.job_of_user(name.user()?, &name));
        coordinator.jobs_after(
            stored.as_ref().map_or(after.as_str(), JobName::as_str),
            num_names,
        )
    });
    let (names, mut more) = names.await?;
    let mut jobs: Vec<v1::JobView> = Vec::new();
    let mut num_bytes = 0;
    'list: for batch in names.chunks(MAX_VIEWS_PER_CALL) {
        let batch = batch.to_vec();
        let reader = caller.clone();
        let views = move |coordinator: &Coordinator, _| -> Vec<v1::JobView> {
            let views = batch
                .iter()
                .filter_map(|job| reader.job_view(coordinator, job));
            views.collect()
        };
        for job in driver.read_local(views).await? {
            if !caller.can_access_job_of(&job.owner) {
                continue;
            }
            if !is_legacy && (num_bytes > MAX_PAGE_BYTES || jobs.len() == limit) {
                more = true;
                break 'list;
            }
            let job = if is_legacy || request.whole {
                job
            } else {
                without_details(job)
            };
            num_bytes += job.encoded_len();
            jobs.push(job);
        }
    }
    if is_legacy && num_bytes > MAX_LEGACY_REPLY_BYTES {
        jobs = jobs.into_iter().map(without_details).collect();
        let num_bytes: usize = jobs.iter().map(v1::JobView::encoded_len).sum();
        if num_bytes > MAX_LEGACY_REPLY_BYTES {
            return Err(Status::failed_precondition(format!(
                "there are {} jobs, more than this older build of muster can receive in one \
                 reply; use the same build as the coordinator",
                jobs.len()
            )));
        }
    }
    Ok(v1::ListJobsReply { jobs, more })
}

/// Removes the names of the jobs that `caller` may not access from a list of nodes.
pub(super) fn hide_other_jobs(
    nodes: &mut [v1::NodeView],
    coordinator: &Coordinator,
    caller: &Principal,
) {
    let jobs = coordinator.state().open_jobs();
    let own = jobs.filter(|(_, job)| caller.can_access_job_of(&job.spec.owner));
    let own: BTreeSet<&str> = own.map(|(name, _)| name.as_str()).collect();
    for node in nodes {
        node.jobs.retain(|job| own.contains(job.as_str()));
        node.drains.clear();
        for gpu in &mut node.gpus {
            if !gpu.job.is_empty() && !own.contains(gpu.job.as_str()) {
                "(another user's)".clone_into(&mut gpu.job);
            }
        }
    }
}

/// Adds the owner to the job names that would otherwise mean one of the caller's own jobs.
pub(super) fn qualify_jobs(
    nodes: &mut [v1::NodeView],
    coordinator: &Coordinator,
    caller: &Principal,
) {
    for node in nodes {
        let on_gpus = node.gpus.iter_mut().map(|gpu| &mut gpu.job);
        for text in node.jobs.iter_mut().chain(on_gpus) {
            if let Ok(name) = JobName::new(text)
                && let Some(job) = coordinator.state().jobs.get(&name)
            {
                *text = coordinator
                    .name_for(caller.identity(), name, &job.spec.owner)
                    .to_string();
            }
        }
    }
}

pub(super) fn count_jobs(coordinator: &Coordinator) -> v1::JobCounts {
    let mut counts = v1::JobCounts::default();
    for (_, job) in coordinator.state().open_jobs() {
        match job.phase {
            Phase::Queued => counts.num_queued += 1,
            // Such a job has no process, and waits for devices too.
            Phase::Running if job.queue.idle_since_ms.is_some() => counts.num_queued += 1,
            _ => counts.num_running += 1,
        }
    }
    counts
}

/// Removes the details that the job list omits.
fn without_details(job: v1::JobView) -> v1::JobView {
    v1::JobView {
        ranks: Vec::new(),
        standbys: Vec::new(),
        manifests: Vec::new(),
        ledger: Vec::new(),
        spikes: Vec::new(),
        revisions: Vec::new(),
        outputs: Vec::new(),
        outcome: None,
        ..job
    }
}
