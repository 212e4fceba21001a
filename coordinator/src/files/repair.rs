//! The leader's task that carries out [`muster_cluster::copies`]: it replaces lost copies, and
//! removes retired files.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::command::Command;
use muster_cluster::copies::{self, COORDINATORS, Holder, Plan, Sharing};
use muster_cluster::ids::JobName;
use muster_cluster::state::Job;
use muster_coordinator_core::Coordinator;
use muster_filestore::{names, peer};
use muster_proto::v1;
use tokio::task::JoinHandle;
use tonic::Status;
use v1::holder_order::Order;

use super::directory::{Directory, Worker};
use super::mirror::Mirror;
use super::plans::{self, Plans};
use crate::driver_handle::Handle;
use crate::logs::Logs;

/// The bounds of the time between two passes.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(500);

/// The time that workers get to reconnect to a new leader before their copies are replaced.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

/// The time for which a worker that failed to fetch a file gets no other.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// The maximum number of folders in one pass, which reads their jobs on the state machine's task.
const MAX_FOLDERS: usize = 64;

/// The names of one folder's files, by holder.
type Files = BTreeMap<String, BTreeSet<String>>;

/// The part of the replicated state that one pass needs.
struct Cluster {
    /// The jobs by name, each with the folder of its new files.
    jobs: BTreeMap<String, (Arc<Job>, String)>,
    /// The workers that are not draining, each with the only user whose jobs it accepts, if any.
    available: BTreeMap<String, Option<String>>,
}

impl Cluster {
    fn read(coordinator: &Coordinator, jobs: BTreeSet<String>) -> Self {
        let state = coordinator.state();
        let find = |name: String| {
            let job = coordinator.job(&JobName::new(&name).ok()?)?;
            let folder = names::job_folder(&name, &coordinator.folder_id(&job.spec.name));
            Some((name, (job, folder)))
        };
        let available = state
            .nodes
            .iter()
            .filter(|it| !state.draining.contains(it.0));
        let available = available.map(|(name, node)| (name.to_string(), node.only_owner.clone()));
        Self {
            jobs: jobs.into_iter().filter_map(find).collect(),
            available: available.collect(),
        }
    }

    fn may_hold(&self, worker: &str, job: &Job) -> bool {
        let only_owner = self.available.get(worker);
        only_owner.is_some_and(|only| only.as_ref().is_none_or(|only| *only == job.spec.owner))
    }
}

struct Repair {
    driver: Handle,
    directory: Directory,
    mirror: Mirror,
    plans: Plans,
    machine: String,
    /// The workers that could be reached in the previous pass.
    online: BTreeSet<String>,
    /// The folders to check periodically, in turn: those of running jobs, and those in `copying`.
    watched: VecDeque<String>,
    /// The folders for which copies are being made.
    copying: BTreeSet<String>,
    /// The folders with too few copies, which are checked again when a worker arrives.
    incomplete: BTreeSet<String>,
    /// The transfer of one file from a worker to the coordinators.
    upload: Option<JoinHandle<()>>,
}

/// Runs until the future is dropped.
pub(super) async fn run(driver: Handle, directory: Directory, mirror: Mirror, logs: Logs) {
    let mut repair = Repair {
        driver,
        directory,
        mirror,
        plans: Plans::new(logs),
        machine: peer::machine_id(),
        online: BTreeSet::new(),
        watched: VecDeque::new(),
        copying: BTreeSet::new(),
        incomplete: BTreeSet::new(),
        upload: None,
    };
    loop {
        let changed = repair.directory.changed.notified();
        let _ = tokio::time::timeout(MAX_INTERVAL, changed).await;
        if let Err(status) = repair.pass().await {
            tracing::debug!("cannot check the copies of files: {}", status.message());
            // The next pass treats every worker as new.
            repair.online.clear();
        }
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

impl Repair {
    async fn pass(&mut self) -> Result<(), Status> {
        if self.directory.lock().workers.is_empty() {
            self.online.clear();
            return Ok(());
        }
        self.update_online(&self.driver.read(true, |it, _| it.online_workers()).await?);
        // The files are listed before the jobs are read. A job's state is then never older than a
        // file, which could make the file look retired.
        let (listings, probed) = (
            self.list_next_folders(),
            self.directory.lock().probed_jobs(),
        );
        let listed = listings.keys().filter_map(|folder| names::job_of(folder));
        let jobs: BTreeSet<String> = listed
            .map(str::to_owned)
            .chain(probed.keys().cloned())
            .collect();
        if !jobs.is_empty() {
            let read = |coordinator: &Coordinator, _| Cluster::read(coordinator, jobs);
            let cluster = self.driver.read(listings.is_empty(), read).await?;
            for (name, workers) in &probed {
                let Some((job, folder)) = cluster.jobs.get(name) else {
                    continue;
                };
                let Some(sharing) = self.plans.assess(&self.directory, job, workers).await else {
                    continue;
                };
                let holders = match sharing {
                    Sharing::Shared => Vec::new(),
                    _ => self.holders(&cluster, job, Files::new()),
                };
                plans::send(&self.directory, job, workers, sharing, folder, &holders);
            }
            for (folder, files) in listings {
                self.repair(&cluster, folder, files).await?;
            }
        }
        let state = self.directory.lock();
        let is_pending = |it: &String| state.unsettled.contains(it) || self.copying.contains(it);
        for worker in state.workers.values() {
            if worker.is_leaving && !worker.files.keys().any(is_pending) {
                worker.send(Order::Released(v1::FileDone {}));
            }
        }
        Ok(())
    }

    fn update_online(&mut self, heartbeats: &BTreeSet<String>) {
        let state = &mut *self.directory.lock();
        let workers = state.workers.iter();
        let online = workers.filter(|(name, it)| it.is_leaving || heartbeats.contains(*name));
        let online: BTreeSet<String> = online.map(|(name, _)| name.clone()).collect();
        if self.online.is_empty() && !online.is_empty() {
            let own = self.mirror.store.listings().into_iter();
            state.unsettled.extend(own.map(|listing| listing.folder));
        }
        if !online.is_subset(&self.online) {
            state.unsettled.append(&mut self.incomplete);
        }
        for worker in online.symmetric_difference(&self.online) {
            state.unsettle(worker);
        }
        self.online = online;
    }

    /// Returns the files of the folders whose turn it is.
    fn list_next_folders(&mut self) -> BTreeMap<String, Files> {
        let state = &mut *self.directory.lock();
        if state.since.is_some_and(|it| it.elapsed() < RECONNECT_TIME) {
            return BTreeMap::new();
        }
        let unsettled = std::iter::from_fn(|| state.unsettled.pop_first());
        let mut folders: Vec<String> = unsettled.take(MAX_FOLDERS / 2).collect();
        if !state.unsettled.is_empty() {
            self.directory.changed.notify_one();
        }
        folders.extend(
            self.watched
                .drain(..self.watched.len().min(MAX_FOLDERS / 2)),
        );
        let listings = folders.into_iter().map(|folder| {
            let workers = state.workers.iter();
            let mut files: Files = workers
                .filter_map(|(name, it)| Some((name.clone(), it.files.get(&folder)?.clone())))
                .collect();
            let own = self.mirror.store.listing(&folder).names;
            files.insert(COORDINATORS.to_owned(), own.into_iter().collect());
            (folder, files)
        });
        listings.collect()
    }

    /// Returns the coordinators and the online workers, sorted by name.
    fn holders(&self, cluster: &Cluster, job: &Job, mut files: Files) -> Vec<Holder> {
        let state = self.directory.lock();
        let coordinators = Holder {
            name: COORDINATORS.to_owned(),
            machine: self.machine.clone(),
            files: files.remove(COORDINATORS).unwrap_or_default(),
            accepts_copies: true,
            is_leaving: false,
        };
        let workers = self.online.iter().filter_map(|name| {
            let worker = state.workers.get(name)?;
            Some(Holder {
                name: name.clone(),
                machine: worker.machine.clone(),
                files: files.remove(name).unwrap_or_default(),
                accepts_copies: cluster.may_hold(name, job) && !has_failed_recently(worker),
                is_leaving: worker.is_leaving,
            })
        });
        std::iter::once(coordinators).chain(workers).collect()
    }

    async fn repair(
        &mut self,
        cluster: &Cluster,
        folder: String,
        files: Files,
    ) -> Result<(), Status> {
        let job = names::job_of(&folder).and_then(|name| cluster.jobs.get(name));
        let Some((job, own_folder)) = job else {
            return Ok(());
        };
        let mut plan = copies::plan(job, &self.holders(cluster, job, files));
        if folder != *own_folder {
            // A removed job wrote these files, or a cluster whose backup this one restored.
            plan.removals.clear();
        }
        let may_recover = self
            .directory
            .lock()
            .workers
            .values()
            .any(has_failed_recently);
        let is_watched =
            !job.has_ended() || !plan.copies.is_empty() || plan.is_incomplete && may_recover;
        if is_watched && !self.watched.contains(&folder) {
            self.watched.push_back(folder.clone());
        }
        for (set, is_member) in [
            (&mut self.copying, !plan.copies.is_empty()),
            (&mut self.incomplete, plan.is_incomplete),
        ] {
            match is_member {
                true => set.insert(folder.clone()),
                false => set.remove(&folder),
            };
        }
        self.carry_out(job, &folder, plan).await
    }

    async fn carry_out(&mut self, job: &Job, folder: &str, plan: Plan) -> Result<(), Status> {
        for (file, holder) in plan.removals {
            // The coordinators remove their own files.
            if let Some(worker) = self.directory.lock().workers.get(&holder) {
                worker.send(Order::Remove(names::key(folder, &file)));
            }
        }
        for (file, destination) in plan.copies {
            self.copy(job, names::key(folder, &file), &destination);
        }
        if !plan.holders.is_empty() {
            let command = Command::RecordHolders {
                job: job.spec.name.clone(),
                holders: plan.holders,
            };
            self.driver.apply(None, None, command).await?;
        }
        Ok(())
    }

    /// Starts to copy a file, unless its destination is already busy with it.
    fn copy(&mut self, job: &Job, key: v1::FileKey, destination: &str) {
        let mut state = self.directory.lock();
        let peers = state.sources(&key, destination, &self.online);
        if let Some(worker) = state.workers.get_mut(destination) {
            if !worker.has(&key)
                && worker
                    .fetching
                    .insert((key.folder.clone(), key.name.clone()))
            {
                worker.send(Order::Fetch(v1::FetchFile {
                    job: job.spec.name.to_string(),
                    location: Some(v1::FileLocation {
                        key: Some(key),
                        peers,
                        is_lost: false,
                    }),
                }));
            }
        } else if destination == COORDINATORS
            && self.upload.as_ref().is_none_or(JoinHandle::is_finished)
            && let Some(source) = peers.into_iter().next()
            && let Some(file) = copies::checkpoint_files(job).find(|it| it.name == key.name)
        {
            let (directory, mirror) = (self.directory.clone(), self.mirror.clone());
            let upload = upload(directory, mirror, source.worker, key, file.bytes);
            self.upload = Some(tokio::spawn(upload));
        }
    }
}

fn has_failed_recently(worker: &Worker) -> bool {
    worker
        .failed_at
        .is_some_and(|at| at.elapsed() < FAILURE_BACKOFF)
}

/// Copies a file from a worker to the coordinators.
async fn upload(
    directory: Directory,
    mirror: Mirror,
    worker: String,
    key: v1::FileKey,
    bytes: u64,
) {
    let copied = async {
        let content = directory.request_file(&worker, &key).await?;
        mirror.receive(&key, bytes, content).await?;
        mirror.replicate(&key).await
    };
    if let Err(status) = copied.await {
        let reason = status.message();
        tracing::warn!("cannot copy {} from {worker}: {reason}", key.name);
        tokio::time::sleep(FAILURE_BACKOFF).await;
    }
    directory.changed.notify_one();
}
