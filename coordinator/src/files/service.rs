//! The `Files` gRPC service. A user reaches only their own inputs and jobs, and a worker only the
//! files of jobs that were placed on it, or that it was ordered to copy.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use muster_cluster::access::Role;
use muster_cluster::copies::{self, COORDINATORS};
use muster_cluster::ids::{FolderId, JobName};
use muster_cluster::job::keys;
use muster_cluster::state::Job;
use muster_filestore::names;
use muster_proto::v1;
use muster_proto::v1::files_server::Files;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Code, Request, Response, Status, Streaming};
use v1::holder_report::Report;

use super::directory::Directory;
use super::disk_use::DiskUse;
use super::mirror::Mirror;
use super::only_copies;
use super::outputs;
use super::records::Records;
use super::retention_plan::RetentionPlanner;
use crate::access::{Gate, Principal};
use crate::driver_handle::Handle;
use crate::release;

/// The number of orders that may wait in a stream's buffer.
const MAX_BUFFERED_ORDERS: usize = 64;

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type Reply<T> = Result<Response<T>, Status>;

/// The implementation of the `Files` service.
pub(crate) struct FilesService {
    pub(super) driver: Handle,
    pub(super) mirror: Mirror,
    pub(super) directory: Directory,
    /// `None` on an open cluster.
    pub(super) gate: Option<Gate>,
    pub(super) disk_use: DiskUse,
}

/// A job whose files the caller may use.
struct AllowedJob {
    job: Arc<Job>,
    /// The folder of its new checkpoint files.
    folder: String,
    online: BTreeSet<String>,
    /// Whether the caller may mean a checkpoint that a rewind has abandoned. A worker never does.
    includes_abandoned: bool,
}

impl AllowedJob {
    fn folder_of(&self, file: &str) -> String {
        let branches = self.job.branches.iter().filter(|_| self.includes_abandoned);
        let abandoned = branches.rev().flat_map(|record| &record.abandoned);
        let mut manifests = copies::checkpoints(&self.job).chain(abandoned);
        let manifest = manifests.find(|it| it.files.iter().any(|other| other.name == file));
        // A submitter chooses the folders of imported checkpoints.
        let mut stored = self.job.outputs.stored.iter();
        let stored = stored.find(|it| it.files().any(|other| other.name == file));
        let folder = (manifest.map(|it| &it.folder)).or(stored.map(|it| &it.folder));
        let folder = folder.map(|folder| names::manifest_folder(folder));
        let folder = folder.filter(|it| names::job_of(it) == Some(self.job.spec.name.as_str()));
        folder.unwrap_or_else(|| self.folder.clone())
    }
}

impl FilesService {
    /// Returns a handle that plans retention.
    pub(crate) fn retention_planner(&self) -> RetentionPlanner {
        RetentionPlanner {
            driver: self.driver.clone(),
            directory: self.directory.clone(),
            event_files: self.disk_use.event_files.clone(),
            logs: self.disk_use.logs.clone(),
        }
    }

    /// Returns a handle to the records on the workers.
    pub(crate) fn records(&self) -> Records {
        Records {
            driver: self.driver.clone(),
            directory: self.directory.clone(),
        }
    }

    async fn allowed_job(
        &self,
        caller: &Principal,
        request: &v1::FileRequest,
    ) -> Result<AllowedJob, Status> {
        let name = caller.resolve_job(&self.driver, &request.job).await?;
        let worker = request.worker.clone();
        let found = self.driver.read_linearizable(move |coordinator, _| {
            let job = coordinator.job(&JobName::new(&name).ok()?)?;
            let allowed = AllowedJob {
                folder: names::job_folder(&name, coordinator.replicated().storage_ids(&job).folder),
                job,
                online: coordinator.view().online_workers(),
                includes_abandoned: worker.is_empty(),
            };
            Some((allowed, coordinator.view().was_placed_on(&name, &worker)))
        });
        let (allowed, was_placed) = found.await?.ok_or_else(|| {
            let job = &request.job;
            Status::not_found(format!(
                "no job named {job:?}; run `muster ps` to list jobs"
            ))
        })?;
        if caller.identity().is_none_or(|it| it.role != Role::Worker) {
            caller.check_job(&request.job, &allowed.job.spec.owner)?;
            return Ok(allowed);
        }
        caller.check_name(&request.worker)?;
        let file = (allowed.folder_of(&request.name), request.name.clone());
        let state = self.directory.lock();
        let worker = state.workers.get(&request.worker);
        let is_copying = worker.is_some_and(|worker| worker.fetching.contains(&file));
        if !request.outputs_of.is_empty() || !was_placed && !is_copying {
            let message = "this job was not placed on this worker";
            return Err(Status::permission_denied(message));
        }
        Ok(allowed)
    }

    /// Returns the key of one of a job's inputs or checkpoint files.
    async fn key(&self, allowed: &AllowedJob, name: &str) -> v1::FileKey {
        let spec = &allowed.job.spec;
        if allowed.job.inputs().all(|input| input != name) {
            return names::key(&allowed.folder_of(name), name);
        }
        // The job may have been submitted while the cluster was open.
        let keys = [&spec.owner, ""].map(|user| names::key(&names::inputs_folder(user), name));
        // After a restore, only workers have it.
        let is_cached = |key| self.directory.lock().workers.values().any(|it| it.has(key));
        let stored = keys.iter().find(|key| self.mirror.store.contains(key));
        let stored = stored.or_else(|| keys.iter().find(|key| is_cached(*key)));
        if let Some(key) = stored {
            return key.clone();
        }
        let [own, open] = keys;
        match self.mirror.pull(&own).await {
            Ok(()) => own,
            Err(_) => open,
        }
    }

    /// Returns the key of the caller's input.
    fn input_key(caller: &Principal, name: &str) -> Result<v1::FileKey, Status> {
        if blake3::Hash::from_hex(name).is_err() {
            let message = "the name of an input must be its BLAKE3 hash, in hex";
            return Err(Status::invalid_argument(message));
        }
        let user = match caller.identity() {
            Some(actor) if actor.role == Role::Worker => {
                return Err(Status::permission_denied("a worker cannot upload inputs"));
            }
            Some(actor) => &actor.name,
            None => "",
        };
        Ok(names::key(&names::inputs_folder(user), name))
    }

    /// Returns the key of a checkpoint file for a fork or a rewind that is about to be submitted.
    async fn fork_key(
        &self,
        caller: &Principal,
        file: &v1::FileRequest,
        id: FolderId,
    ) -> Result<v1::FileKey, Status> {
        if caller.identity().is_some_and(|it| it.role == Role::Worker) {
            return Err(Status::permission_denied("a worker cannot fork a job"));
        }
        // The store verifies the hash in the name. A record could be adopted by a later job.
        if !(file.name.starts_with("step-") && file.name.ends_with(".safetensors")) {
            return Err(Status::invalid_argument(
                "a fork uploads only checkpoint files",
            ));
        }
        let name = JobName::new(&file.job);
        let name = name.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let user = caller.identity().map(|actor| actor.name.as_str());
        if name.user().is_some_and(|named| Some(named) != user) {
            return Err(Status::permission_denied(
                "a fork cannot have another user's name",
            ));
        }
        let owner = self
            .driver
            .read_linearizable(move |it, _| Some(it.job(&name)?.spec.owner.clone()));
        if let Some(owner) = owner.await?
            && user.is_some_and(|user| user != owner)
        {
            let message = format!(
                "job {} already exists; give the fork another name",
                file.job
            );
            return Err(Status::failed_precondition(message));
        }
        Ok(names::key(&names::job_folder(&file.job, id), &file.name))
    }

    /// Streams a file from the coordinators, or else from a worker.
    async fn open(
        &self,
        allowed: &AllowedJob,
        request: &v1::FileRequest,
    ) -> Result<ReplyStream<v1::FileChunk>, Status> {
        let key = self.key(allowed, &request.name).await;
        if let Some(content) = self.mirror.read(&key).await? {
            return Ok(Box::pin(content.map(Ok)));
        }
        let online = &allowed.online;
        let sources = self.directory.lock().sources(&key, &request.worker, online);
        for source in sources {
            if let Ok(content) = self.directory.request_file(&source.worker, &key).await {
                return Ok(Box::pin(content));
            }
        }
        match self.mirror.pull(&key).await {
            Err(status) if status.code() != Code::NotFound => return Err(status),
            _ => {}
        }
        let content = self.mirror.read(&key).await?;
        let content = content.ok_or_else(|| unavailable_file(&allowed.job, &key))?;
        Ok(Box::pin(content.map(Ok)))
    }
}

fn recorded_holders<'a>(job: &'a Job, key: &v1::FileKey) -> &'a [String] {
    let file = copies::checkpoint_files(job).find(|file| file.name == key.name);
    file.map_or(&[], |file| &file.holders)
}

fn unavailable_file(job: &Job, key: &v1::FileKey) -> Status {
    Status::not_found(match recorded_holders(job, key) {
        [] => format!(
            "the cluster does not have the file {:?}; submit the job again",
            key.name
        ),
        holders if copies::is_lost(holders) => {
            format!("{} was lost with the machines that kept it", key.name)
        }
        holders => format!(
            "no online machine has {}; it was kept on {}",
            key.name,
            holders.join(" and ")
        ),
    })
}

async fn first_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let first = stream.message().await?;
    first.ok_or_else(|| Status::invalid_argument("the stream is empty"))
}

#[tonic::async_trait]
impl Files for FilesService {
    type GetStream = ReplyStream<v1::FileChunk>;
    type ReadStream = ReplyStream<v1::FileChunk>;
    type HoldStream = ReplyStream<v1::HolderOrder>;

    async fn has(&self, request: Request<v1::FileRequest>) -> Reply<v1::HasFileReply> {
        let caller = Principal::of(&request)?;
        self.driver.leadership().borrow().require_leader()?;
        let key = Self::input_key(&caller, &request.get_ref().name)?;
        let is_stored = self.mirror.store.contains(&key)
            && self.mirror.pull(&key).await.is_ok()
            && self.mirror.replicate(&key).await.is_ok();
        Ok(Response::new(v1::HasFileReply { is_stored }))
    }

    async fn put(&self, request: Request<Streaming<v1::FileChunk>>) -> Reply<v1::FileDone> {
        let caller = Principal::of(&request)?;
        self.driver.leadership().borrow().require_leader()?;
        let mut content = request.into_inner();
        let header = first_message(&mut content).await?;
        let file = header.file.unwrap_or_default();
        let key = if file.name.is_empty() {
            return Err(Status::invalid_argument("the first chunk names no file"));
        } else if file.job.is_empty() {
            Self::input_key(&caller, &file.name)?
        } else if let Some(id) = file.fork_folder {
            self.fork_key(&caller, &file, FolderId(id)).await?
        } else {
            names::key(&self.allowed_job(&caller, &file).await?.folder, &file.name)
        };
        self.mirror.receive(&key, header.bytes, content).await?;
        self.mirror.replicate(&key).await?;
        Ok(Response::new(v1::FileDone {}))
    }

    async fn get(&self, request: Request<v1::FileRequest>) -> Reply<Self::GetStream> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let allowed = self.allowed_job(&caller, &request).await?;
        if request.outputs_of.is_empty() {
            return self.open(&allowed, &request).await.map(Response::new);
        }
        let worker = &request.outputs_of;
        if !allowed.online.contains(worker) {
            return Err(Status::not_found(format!("worker {worker:?} is offline")));
        }
        let (_, suffix) = allowed.folder.rsplit_once('-').unwrap_or_default();
        let order = v1::SendFile {
            folder_suffix: suffix.to_owned(),
            job: allowed.job.spec.name.to_string(),
            owner: allowed.job.spec.owner.clone(),
            program_folder: (allowed
                .job
                .spec
                .table()
                .get(keys::program::FOLDER)
                .unwrap_or_default())
            .to_owned(),
            ..v1::SendFile::default()
        };
        let content = self.directory.request(worker, order).await?;
        Ok(Response::new(Box::pin(content)))
    }

    async fn locate(&self, request: Request<v1::FileRequest>) -> Reply<v1::FileLocation> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let allowed = self.allowed_job(&caller, &request).await?;
        let key = self.key(&allowed, &request.name).await;
        let state = self.directory.lock();
        let has_lost = |name: &String| match state.workers.get(name) {
            Some(worker) => !worker.has(&key),
            // Another coordinator may be offline with a copy, so only a lone one can tell.
            None if name == copies::LOST => true,
            None => {
                name == COORDINATORS
                    && self.driver.access_view().members.iter().count() == 1
                    && !self.mirror.store.contains(&key)
            }
        };
        let holders = recorded_holders(&allowed.job, &key);
        Ok(Response::new(v1::FileLocation {
            peers: state.sources(&key, &request.worker, &allowed.online),
            is_lost: !holders.is_empty() && holders.iter().all(has_lost),
            key: Some(key),
        }))
    }

    async fn hold(&self, request: Request<Streaming<v1::HolderReport>>) -> Reply<Self::HoldStream> {
        let caller = Principal::of(&request)?;
        let mut reports = request.into_inner();
        let Some(Report::Hello(hello)) = first_message(&mut reports).await?.report else {
            return Err(Status::invalid_argument(
                "the first message must be a hello",
            ));
        };
        caller.check_name(&hello.worker)?;
        let leadership = self.driver.leadership().borrow().clone();
        leadership.require_leader()?;
        let (order_sender, mut orders) = mpsc::unbounded_channel();
        let registration = self.directory.register(hello, order_sender)?;
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_ORDERS);
        let driver = self.driver.clone();
        let gate = self.gate.clone();
        crate::task::spawn(async move {
            let receiving = async {
                while let Ok(Some(v1::HolderReport { report })) = reports.message().await
                    && report.is_none_or(|report| registration.record(report))
                {}
            };
            let sending = async {
                while let Some(order) = orders.recv().await
                    && let order = Some(outputs::open_secrets(order, gate.as_ref(), &caller))
                    && sender.send(Ok(v1::HolderOrder { order })).await.is_ok()
                {}
            };
            tokio::select! {
                () = receiving => {}
                () = sending => {}
                status = driver.leadership_lost(leadership.epoch) => drop(sender.try_send(Err(status))),
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn relay(&self, request: Request<Streaming<v1::FileChunk>>) -> Reply<v1::FileDone> {
        let mut content = request.into_inner();
        let header = first_message(&mut content).await?;
        let Some(destination) = self.directory.take_transfer(&header.transfer) else {
            return Err(Status::not_found("no one is waiting for this transfer"));
        };
        while let Some(chunk) = content.next().await
            && destination.send(chunk).await.is_ok()
        {}
        Ok(Response::new(v1::FileDone {}))
    }

    async fn disk_use(&self, request: Request<v1::DiskUseRequest>) -> Reply<v1::DiskUseReply> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        Ok(Response::new(self.disk_use.read(&caller, request).await?))
    }

    async fn remove_jobs(&self, request: Request<v1::RemoveJobsRequest>) -> Reply<v1::FileDone> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        self.disk_use.remove_jobs(&caller, request).await?;
        Ok(Response::new(v1::FileDone {}))
    }

    async fn plan_retention(
        &self,
        request: Request<v1::PlanRetentionRequest>,
    ) -> Reply<v1::PlanRetentionReply> {
        let planner = self.retention_planner();
        planner
            .dry_run(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn drain_idle_worker(&self, request: Request<v1::DrainRequest>) -> Reply<v1::DrainReply> {
        let caller = Principal::of(&request)?;
        let reply = release::drain_if_idle(&self.driver, &caller, request.into_inner());
        reply.await.map(Response::new)
    }

    async fn remove_worker(
        &self,
        request: Request<v1::RemoveWorkerRequest>,
    ) -> Reply<v1::FileDone> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        release::remove_worker(&self.driver, &caller, request).await?;
        self.directory.may_have_lost.notify_one();
        Ok(Response::new(v1::FileDone {}))
    }

    async fn report_pools(&self, request: Request<v1::PoolsReport>) -> Reply<v1::FileDone> {
        release::report_pools(&self.driver, request.into_inner()).await?;
        Ok(Response::new(v1::FileDone {}))
    }

    async fn only_copies(
        &self,
        request: Request<v1::OnlyCopiesRequest>,
    ) -> Reply<v1::OnlyCopiesReply> {
        let request = request.into_inner();
        let reply = only_copies::list(&self.driver, &self.directory, &self.mirror, request).await?;
        Ok(Response::new(reply))
    }

    async fn delete(&self, request: Request<v1::DeleteFilesRequest>) -> Reply<v1::FileDone> {
        self.mirror.delete(request.into_inner().keys).await?;
        Ok(Response::new(v1::FileDone {}))
    }

    async fn list(&self, _: Request<v1::ListFilesRequest>) -> Reply<v1::ListFilesReply> {
        let folders = self.mirror.store.listings();
        Ok(Response::new(v1::ListFilesReply { folders }))
    }

    async fn pull(&self, request: Request<v1::FileKey>) -> Reply<v1::FileDone> {
        self.mirror.pull(request.get_ref()).await?;
        Ok(Response::new(v1::FileDone {}))
    }

    async fn read(&self, request: Request<v1::FileKey>) -> Reply<Self::ReadStream> {
        let content = self.mirror.read(request.get_ref()).await?;
        let content = content.ok_or_else(|| Status::not_found("no such file"))?;
        Ok(Response::new(Box::pin(content.map(Ok))))
    }
}
