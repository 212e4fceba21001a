//! Paginates the job list so that each page fits in a message. A job's details, such as its ranks
//! and checkpoints, are included only if the client asks for them.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::JobName;
use muster_cluster::state::Phase;
use muster_coordinator_core::{Coordinator, JobQuery, JobSelection, View};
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

/// The size limit of the reply to a request without a limit.
const MAX_UNPAGED_BYTES: usize = 60 << 20;

/// The job list of one coordinator process.
pub(super) struct JobList<'a> {
    pub(super) driver: &'a Handle,
    /// The start of the list's revisions.
    pub(super) instance: &'a str,
}

impl JobList<'_> {
    /// Returns one page of the jobs that `caller` may access, or all of them if there is no limit.
    pub(super) async fn page(
        &self,
        caller: &Principal,
        consistency: Consistency,
        request: v1::ListJobsRequest,
    ) -> Result<v1::ListJobsReply, Status> {
        let is_paged = request.limit > 0;
        let (selection, num_ended) = self.select(caller, consistency, request.clone()).await?;
        let mut reply = v1::ListJobsReply {
            jobs: Vec::new(),
            more: selection.has_more,
            revision: format!("{}.{}", self.instance, selection.revision),
            adds: selection.removed.is_some(),
            removed: (selection.removed.filter(|_| request.behind.is_empty())).unwrap_or_default(),
            num_ended,
        };
        let mut num_bytes = 0;
        for batch in selection.names.chunks(MAX_VIEWS_PER_CALL) {
            for job in self.views(caller, batch, request.with_settings).await? {
                if is_paged && num_bytes > MAX_PAGE_BYTES {
                    reply.more = true;
                    return Ok(reply);
                }
                let job = if !is_paged || request.whole {
                    job
                } else {
                    without_details(job, request.with_settings)
                };
                num_bytes += job.encoded_len();
                reply.jobs.push(job);
            }
        }
        if num_bytes > MAX_UNPAGED_BYTES && !is_paged {
            return Err(Status::failed_precondition(format!(
                "there are {} jobs, more than fit in one reply; request them in pages, as the \
                 coordinator's build of muster does",
                reply.jobs.len()
            )));
        }
        Ok(reply)
    }

    /// Returns the jobs of a page, and the requested counts.
    async fn select(
        &self,
        caller: &Principal,
        consistency: Consistency,
        request: v1::ListJobsRequest,
    ) -> Result<(JobSelection, BTreeMap<String, u64>), Status> {
        let since = request.since.rsplit_once('.');
        let since = since.filter(|(instance, _)| *instance == self.instance);
        let since = since.and_then(|(_, revision)| revision.parse().ok());
        let caller = caller.clone();
        let select = move |coordinator: &Coordinator, _| {
            // The previous page may have added the owner to its last name.
            let stored = JobName::new(&request.behind)
                .ok()
                .and_then(|name| coordinator.replicated().job_of_user(name.user()?, &name));
            let selection = coordinator.replicated().select_jobs(&JobQuery {
                caller: caller.identity(),
                filter: &request.filter.unwrap_or_default(),
                since,
                after: stored.as_ref().map_or(&request.behind, JobName::as_str),
                limit: match request.limit {
                    0 => usize::MAX,
                    limit => limit as usize,
                },
            });
            let count = || coordinator.replicated().count_ended_jobs(caller.identity());
            (
                selection,
                request.counts_ended.then(count).unwrap_or_default(),
            )
        };
        self.driver.read(consistency, select).await
    }

    async fn views(
        &self,
        caller: &Principal,
        names: &[String],
        with_settings: bool,
    ) -> Result<Vec<v1::JobView>, Status> {
        let names = names.to_vec();
        let caller = caller.clone();
        let views = move |coordinator: &Coordinator, _| {
            let view = if with_settings {
                View::job_view_with_settings
            } else {
                View::job_view
            };
            let views = names
                .iter()
                .filter_map(|name| view(&coordinator.view(), name));
            // A name may have passed to another user since it was selected.
            let views = views.filter(|view| caller.can_access_job_of(&view.owner));
            (views.filter_map(|view| caller.renamed(coordinator, view))).collect()
        };
        self.driver.read_local(views).await
    }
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
                    .replicated()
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
fn without_details(job: v1::JobView, keeps_outcome: bool) -> v1::JobView {
    v1::JobView {
        ranks: Vec::new(),
        standbys: Vec::new(),
        manifests: Vec::new(),
        ledger: Vec::new(),
        spikes: Vec::new(),
        revisions: Vec::new(),
        outputs: Vec::new(),
        outcome: job.outcome.filter(|_| keeps_outcome),
        ..job
    }
}
