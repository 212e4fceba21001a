//! The `Clients` gRPC service, which accepts job submissions and other commands, and serves jobs,
//! nodes, events and logs.
//!
//! The service forwards requests to the driver, the task that owns the coordinator's state machine.

mod curves;
mod follow;
mod lists;
mod logs;
mod names;
mod queue;
mod submit;
mod wait;

use std::pin::Pin;

use muster_cluster::apply::Effect;
use muster_cluster::command::{Command, ResolveJob};
use muster_coordinator_core::{Arguments, JobKey};
use muster_proto::v1::clients_server::Clients;
use muster_proto::{convert, v1};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

pub(crate) use self::names::NameLocks;
use crate::access::{Gate, Principal};
use crate::driver_handle::{Call, Consistency, Handle};
use crate::event_files::EventFiles;
use crate::files::Records;
use crate::hooks::DeliveredUntil;
use crate::lazy_metrics_store::LazyMetricsStore;
use crate::logs::Logs;
use crate::release::check_drain_reason;
use crate::replies;

/// Maximum number of events or log lines queued for one client.
const MAX_QUEUED_RECORDS: usize = 256;

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The implementation of the `Clients` service.
pub(crate) struct ClientsService {
    pub(crate) driver: Handle,
    pub(crate) event_files: EventFiles,
    pub(crate) logs: Logs,
    pub(crate) records: Records,
    pub(crate) name_locks: NameLocks,
    pub(crate) resolve_job: ResolveJob,
    pub(crate) metrics_store: LazyMetricsStore,
    pub(crate) delivered: DeliveredUntil,
    /// Distinguishes the revisions of this process's job list from those of any other.
    pub(crate) instance: String,
    /// `None` on an open cluster.
    pub(crate) gate: Option<Gate>,
}

impl ClientsService {
    /// Applies a command on behalf of `caller`. See [`Handle::apply`].
    async fn apply(
        &self,
        caller: &Principal,
        request: &[u8],
        command: Command,
    ) -> Result<(Effect, u64), Status> {
        let request = convert::request_id(request).map_err(invalid_argument)?;
        self.driver.apply(request, caller.actor(), command).await
    }

    /// Returns the view of a job, or an error if it does not exist or `caller` may not access it.
    async fn existing_job(
        &self,
        caller: &Principal,
        consistency: Consistency,
        job: &str,
    ) -> Result<v1::JobView, Status> {
        Ok(self.find_job(caller, consistency, job).await?.0)
    }

    /// Like [`Self::existing_job`], and also returns the job's key, which has its stored name.
    async fn find_job(
        &self,
        caller: &Principal,
        consistency: Consistency,
        job: &str,
    ) -> Result<(v1::JobView, JobKey), Status> {
        find_job(&self.driver, caller, consistency, job).await
    }
}

async fn find_job(
    driver: &Handle,
    caller: &Principal,
    consistency: Consistency,
    job: &str,
) -> Result<(v1::JobView, JobKey), Status> {
    let text = job.to_owned();
    let reader = caller.clone();
    let found = driver.read(consistency, move |coordinator, _| {
        reader.resolve_job_in(coordinator, &text).map(|name| {
            let key = coordinator
                .replicated()
                .job_key(&convert::job_name(&name).ok()?)?;
            Some((reader.job_view(coordinator, &name)?, key))
        })
    });
    let (view, key) = found.await??.ok_or_else(|| {
        Status::not_found(format!(
            "no job named {job:?}; run `muster ps` to list jobs"
        ))
    })?;
    caller.check_job(job, &view.owner)?;
    Ok((view, key))
}

#[tonic::async_trait]
impl Clients for ClientsService {
    type EventsStream = ReplyStream<v1::EventRecord>;
    type LogsStream = ReplyStream<v1::LogRecord>;
    type WaitJobsStream = ReplyStream<v1::JobResult>;

    async fn submit_job(
        &self,
        request: Request<v1::SubmitRequest>,
    ) -> Result<Response<v1::SubmitReply>, Status> {
        let caller = Principal::of(&request)?;
        let mut results = self.submit_all(&caller, vec![request.into_inner()]).await?;
        let result = results.pop().expect("the first job has a result");
        result.map(Response::new)
    }

    async fn submit_jobs(
        &self,
        request: Request<v1::SubmitJobsRequest>,
    ) -> Result<Response<v1::SubmitJobsReply>, Status> {
        let caller = Principal::of(&request)?;
        let results = self.submit_all(&caller, request.into_inner().jobs).await?;
        submit::to_reply(results).map(Response::new)
    }

    async fn wait_jobs(
        &self,
        request: Request<v1::WaitJobsRequest>,
    ) -> Result<Response<Self::WaitJobsStream>, Status> {
        self.stream_results(request).await
    }

    async fn stop_job(
        &self,
        request: Request<v1::StopRequest>,
    ) -> Result<Response<v1::StopReply>, Status> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let stop = request
            .stop
            .ok_or_else(|| Status::invalid_argument("the request does not specify a job"))?;
        let job = self.stored_name(&caller, &stop.job).await?;
        let stop_reason = convert::stop_reason(stop.why).map_err(invalid_argument)?;
        let (effect, _) = self
            .apply(
                &caller,
                &request.request_id,
                Command::Stop {
                    job: job.clone(),
                    reason: stop_reason,
                },
            )
            .await?;
        let view = self
            .existing_job(&caller, Consistency::Local, &stop.job)
            .await;
        let message = match effect {
            Effect::Stopping {
                is_stopped: true, ..
            } => {
                format!("job {job} had no ranks and is stopped")
            }
            _ if view.is_ok_and(|view| view.is_storing_outputs) => {
                format!("job {job} has no ranks, and ends once its outputs are stored")
            }
            _ => {
                format!("job {job} is stopping; any completed steps will be saved in a checkpoint")
            }
        };
        Ok(Response::new(v1::StopReply { message }))
    }

    async fn scale_job(
        &self,
        request: Request<v1::ScaleRequest>,
    ) -> Result<Response<v1::ScaleReply>, Status> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let scale = request
            .scale
            .ok_or_else(|| Status::invalid_argument("the request does not specify a job"))?;
        let name = self.stored_name(&caller, &scale.job).await?;
        let max = scale.max;
        self.apply(
            &caller,
            &request.request_id,
            Command::Scale { job: name, max },
        )
        .await?;
        let view = self
            .existing_job(&caller, Consistency::Local, &scale.job)
            .await?;
        Ok(Response::new(v1::ScaleReply {
            message: replies::scale_reply(&view, max),
            workers_min: view.workers_min,
            workers_max: view.workers_max,
            world_size: view.world_size,
        }))
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainRequest>,
    ) -> Result<Response<v1::DrainReply>, Status> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let drain = request
            .drain
            .ok_or_else(|| Status::invalid_argument("the request does not specify a node"))?;
        let worker = convert::worker_name(&drain.worker).map_err(invalid_argument)?;
        let is_draining = drain.drains;
        check_drain_reason(&drain.reason)?;
        let command = Command::Drain {
            worker: worker.clone(),
            is_draining,
            reason: drain.reason.clone(),
        };
        self.apply(&caller, &request.request_id, command).await?;
        let reply = self
            .driver
            .read_local(move |coordinator, _| {
                let jobs = coordinator.view().jobs_on(&worker);
                let views = jobs
                    .iter()
                    .filter_map(|job| coordinator.view().job_view(job));
                let views: Vec<v1::JobView> = views.collect();
                v1::DrainReply {
                    message: replies::drain_reply(&drain.worker, is_draining, &views),
                    reason: drain.reason,
                    jobs,
                }
            })
            .await?;
        Ok(Response::new(reply))
    }

    async fn abandon_state(
        &self,
        request: Request<v1::AbandonStateRequest>,
    ) -> Result<Response<v1::AbandonStateReply>, Status> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let abandon = request
            .abandon
            .ok_or_else(|| Status::invalid_argument("the request does not specify a job"))?;
        let job = self.stored_name(&caller, &abandon.job).await?;
        let view_before = self
            .existing_job(&caller, Consistency::Linearizable, &abandon.job)
            .await?;
        self.apply(&caller, &request.request_id, Command::AbandonState { job })
            .await?;
        let committed_step = view_before.manifests.last().map_or(0, |last| last.step);
        Ok(Response::new(v1::AbandonStateReply {
            message: replies::abandon_reply(&view_before, committed_step),
            committed_step,
        }))
    }

    /// Returns a job's ledger: its record of which ranks ran which steps.
    async fn show_ledger(
        &self,
        request: Request<v1::ShowLedgerRequest>,
    ) -> Result<Response<v1::LedgerReply>, Status> {
        let caller = Principal::of(&request)?;
        let consistency = Consistency::of(&request);
        let request = request.into_inner();
        let (_, key) = self.find_job(&caller, consistency, &request.job).await?;
        let ledger = self.driver.read_local(move |coordinator, _| {
            let job = coordinator.job(&key.name)?;
            let is_owner = (caller.identity()).is_none_or(|actor| actor.is_owner(&job.spec.owner));
            let arguments = if request.reveals_arguments && is_owner {
                Arguments::Revealed
            } else {
                Arguments::Masked
            };
            coordinator.view().ledger(key.name.as_str(), arguments)
        });
        let ledger = ledger.await?;
        let ledger = ledger.ok_or_else(|| Status::internal("the job has no ledger"))?;
        Ok(Response::new(ledger))
    }

    async fn list_jobs(
        &self,
        request: Request<v1::ListJobsRequest>,
    ) -> Result<Response<v1::ListJobsReply>, Status> {
        let caller = Principal::of(&request)?;
        let consistency = Consistency::of(&request);
        let request = request.into_inner();
        let list = lists::JobList {
            driver: &self.driver,
            instance: &self.instance,
        };
        Ok(Response::new(
            list.page(&caller, consistency, request).await?,
        ))
    }

    async fn show_job(
        &self,
        request: Request<v1::ShowJobRequest>,
    ) -> Result<Response<v1::JobView>, Status> {
        let caller = Principal::of(&request)?;
        let consistency = Consistency::of(&request);
        let job = request.into_inner().job;
        Ok(Response::new(
            self.existing_job(&caller, consistency, &job).await?,
        ))
    }

    async fn list_nodes(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesReply>, Status> {
        let caller = Principal::of(&request)?;
        let sees_all_jobs = caller.can_access_job_of("");
        let mut reply = self
            .driver
            .read(Consistency::of(&request), move |coordinator, now| {
                let mut nodes = coordinator.view().node_views(now);
                let draining = nodes.iter_mut().filter(|node| node.draining);
                for node in draining.filter(|node| node.drain_reason.is_empty()) {
                    let jobs = node.jobs.iter();
                    let views = jobs.filter_map(|job| coordinator.view().job_view(job));
                    let views: Vec<v1::JobView> = views.collect();
                    node.drains = replies::drain_reply(&node.worker, true, &views);
                }
                if !sees_all_jobs {
                    lists::hide_other_jobs(&mut nodes, coordinator, &caller);
                }
                lists::qualify_jobs(&mut nodes, coordinator, &caller);
                let all_jobs = (!sees_all_jobs).then(|| lists::count_jobs(coordinator));
                let cluster_id =
                    (!coordinator.is_id_pending()).then(|| coordinator.replicated().cluster_id());
                v1::ListNodesReply {
                    nodes,
                    all_jobs,
                    cluster_id: cluster_id.map(Vec::from).unwrap_or_default(),
                    checkpoint_bucket: coordinator
                        .replicated()
                        .checkpoint_bucket()
                        .unwrap_or_default()
                        .to_owned(),
                    restored_ms: coordinator.state().restored_ms,
                    uptime_ms: now.monotonic_ms,
                    // The report names other users' jobs.
                    pools: coordinator
                        .view()
                        .pools_report()
                        .filter(|_| sees_all_jobs)
                        .cloned(),
                    ..v1::ListNodesReply::default()
                }
            })
            .await?;
        if sees_all_jobs {
            self.records.add_unknown_files(&mut reply.nodes);
        }
        reply.coordinator_pid = std::process::id();
        reply.now_ms = crate::system::wall_ms();
        reply.hooks_told_ms = self.delivered.get();
        Ok(Response::new(reply))
    }

    /// Makes a job's ranks write their stack traces to the job's log.
    async fn tell_stacks(
        &self,
        request: Request<v1::DumpStacksRequest>,
    ) -> Result<Response<v1::DumpStacksReply>, Status> {
        let caller = Principal::of(&request)?;
        let job = request.into_inner().job;
        let (_, key) = self
            .find_job(&caller, Consistency::Linearizable, &job)
            .await?;
        let job = key.name.to_string();
        caller.audit(&self.driver, "stacks", job.clone()).await?;
        let call = |responder| Call::DumpStacks {
            job: job.clone(),
            responder,
        };
        let reply = self.driver.request(call).await?;
        reply.map(Response::new).ok_or_else(|| {
            Status::failed_precondition(format!(
                "job {job} currently has no ranks; `muster ps` shows why"
            ))
        })
    }

    async fn curves(
        &self,
        request: Request<v1::CurvesRequest>,
    ) -> Result<Response<v1::CurvesReply>, Status> {
        let caller = Principal::of(&request)?;
        let consistency = Consistency::of(&request);
        let request = request.into_inner();
        Ok(Response::new(
            self.read_curves(&caller, request, consistency).await?,
        ))
    }

    async fn update_job(
        &self,
        request: Request<v1::UpdateJobRequest>,
    ) -> Result<Response<v1::UpdateJobReply>, Status> {
        self.change_job(request).await.map(Response::new)
    }

    async fn set_policy(
        &self,
        request: Request<v1::SetPolicyRequest>,
    ) -> Result<Response<v1::SetPolicyReply>, Status> {
        self.change_policy(request).await.map(Response::new)
    }

    async fn show_policy(
        &self,
        request: Request<v1::ShowPolicyRequest>,
    ) -> Result<Response<v1::Policy>, Status> {
        let policy = self.read_policy(Consistency::of(&request)).await;
        policy.map(Response::new)
    }

    async fn show_usage(
        &self,
        request: Request<v1::ShowUsageRequest>,
    ) -> Result<Response<v1::UsageReply>, Status> {
        self.read_usage(request).await.map(Response::new)
    }

    async fn events(
        &self,
        request: Request<v1::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let caller = Principal::of(&request)?;
        let consistency = Consistency::of(&request);
        let epoch = self.driver.leadership().borrow().epoch;
        let request = request.into_inner();
        let (_, key) = self.find_job(&caller, consistency, &request.job).await?;
        let stream = follow::EventStream::open(&self.driver, &self.event_files, key).await?;
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_RECORDS);
        let driver = self.driver.clone();
        crate::task::spawn(async move {
            let sent = tokio::select! {
                sent = stream.send(&request, &sender) => sent,
                status = driver.leadership_lost(epoch), if consistency == Consistency::Linearizable => Err(status),
            };
            if let Err(status) = sent {
                // The client may have disconnected.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn logs(
        &self,
        request: Request<v1::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        self.stream_logs(request).await
    }
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(crate) fn invalid_argument(error: convert::BadMessage) -> Status {
    Status::invalid_argument(error.to_string())
}
