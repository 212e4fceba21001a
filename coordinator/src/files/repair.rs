//! The leader's task that carries out [`muster_cluster::copies`]: it replaces lost copies, keeps
//! the workers' records up to date, and removes retired files.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::command::{Command, FoundCheckpoints};
use muster_cluster::copies::{self, COORDINATORS, Holder, Plan, RecordName, Sharing, StoreFolder};
use muster_cluster::ids::{FolderId, JobName, Step};
use muster_cluster::retirement::Commits;
use muster_cluster::state::Job;
use muster_coordinator_core::Coordinator;
use muster_filestore::space::Margin;
use muster_filestore::{names, peer};
use muster_proto::v1;
use tokio::task::JoinHandle;
use tonic::Status;
use v1::holder_order::Order;

use super::directory::{Directory, Worker};
use super::mirror::Mirror;
use super::plans::{self, Plans};
use super::records::{self, Records};
use super::upload::{FAILURE_BACKOFF, upload};
use crate::driver_handle::{Consistency, Handle};
use crate::logs::Logs;

/// The bounds of the time between two passes.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of folders in one pass, which reads their jobs on the state machine's task.
const MAX_FOLDERS: usize = 64;

/// The names of one folder's files, by holder.
type Files = BTreeMap<String, BTreeSet<String>>;

/// The part of the replicated state that one pass needs.
struct Cluster {
    jobs: BTreeMap<String, KnownJob>,
    /// The workers that are not draining, each with the only user whose jobs it accepts, if any.
    available: BTreeMap<String, Option<String>>,
    /// The workers that may vanish with their disks.
    temporary: BTreeSet<String>,
    /// The folders of removed jobs with those names, which are about to be deleted.
    removed: BTreeSet<String>,
}

/// A job whose name a folder has.
struct KnownJob {
    job: Arc<Job>,
    /// The folder of its new files.
    folder: String,
    /// Its commits of the steps that the listed files name.
    commits: Commits,
    record: FoundCheckpoints,
}

impl Cluster {
    /// Reads these jobs, each with its commits of the given steps.
    fn read(coordinator: &Coordinator, jobs: BTreeMap<String, BTreeSet<Step>>) -> Self {
        let state = coordinator.state();
        let find = |(name, steps): (String, BTreeSet<Step>)| {
            let job = coordinator.job(&JobName::new(&name).ok()?)?;
            let known = KnownJob {
                folder: names::job_folder(&name, coordinator.replicated().storage_ids(&job).folder),
                commits: coordinator.replicated().commits(&job.spec.name, &steps),
                record: coordinator.replicated().checkpoint_record(&job),
                job,
            };
            Some((name, known))
        };
        let available = state
            .nodes
            .iter()
            .filter(|it| !state.draining.contains(it.0));
        let available = available.map(|(name, node)| (name.to_string(), node.only_owner.clone()));
        let removed = state.deletions.values();
        let removed = removed
            .filter(|it| jobs.contains_key(it.job.as_str()))
            .flat_map(|it| &it.folders);
        Self {
            removed: removed.map(|it| names::manifest_folder(it)).collect(),
            jobs: jobs.into_iter().filter_map(find).collect(),
            available: available.collect(),
            temporary: coordinator.replicated().temporary_workers(),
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
    /// Those of them that an operator has drained. Their copies are moved to other machines.
    drained: BTreeSet<String>,
    /// The folders to check periodically, in turn: those of running jobs, and those in `copying`.
    watched: VecDeque<String>,
    /// The folders for which copies are being made.
    copying: BTreeSet<String>,
    /// The folders with too few copies, which are checked again when a worker arrives.
    incomplete: BTreeSet<String>,
    /// The records whose adoption has been decided, by folder and name.
    examined: BTreeSet<(String, String)>,
    /// The transfer of one file to the coordinators, and the worker that is sending it.
    upload: Option<(String, JoinHandle<()>)>,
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
        drained: BTreeSet::new(),
        watched: VecDeque::new(),
        copying: BTreeSet::new(),
        incomplete: BTreeSet::new(),
        examined: BTreeSet::new(),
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
        let read = |it: &Coordinator, _| {
            (
                it.view().online_workers(),
                super::outputs::drained_workers(it),
            )
        };
        let (heartbeats, drained) = self.driver.read_local(read).await?;
        self.update_workers(&heartbeats, drained);
        // This is read first, so that the pass also sees the archives that have been recorded.
        let leaving = super::outputs::free_to_leave(&self.driver, &self.directory).await?;
        // The files are listed before the jobs are read. A job's state is then never older than a
        // file, which could make the file look retired.
        let listings = self.list_next_folders();
        let probed = self.directory.lock().probed_jobs();
        let mut jobs: BTreeMap<String, BTreeSet<Step>> = probed
            .keys()
            .map(|job| (job.clone(), BTreeSet::new()))
            .collect();
        for (folder, files) in &listings {
            if let Some(job) = names::job_of(folder) {
                let steps = files
                    .values()
                    .flatten()
                    .filter_map(|it| copies::step_of(it));
                jobs.entry(job.to_owned()).or_default().extend(steps);
            }
        }
        if !jobs.is_empty() {
            let read = |coordinator: &Coordinator, _| Cluster::read(coordinator, jobs);
            let consistency = if listings.is_empty() {
                Consistency::Local
            } else {
                Consistency::Linearizable
            };
            let cluster = self.driver.read(consistency, read).await?;
            for (name, workers) in &probed {
                let Some(KnownJob { job, folder, .. }) = cluster.jobs.get(name) else {
                    continue;
                };
                let Some(sharing) = self.plans.assess(&self.directory, job, workers).await else {
                    continue;
                };
                let holders = match sharing {
                    Sharing::Shared => Vec::new(),
                    _ => self.holders(&cluster, job, folder, Files::new()),
                };
                plans::send(&self.directory, job, workers, sharing, folder, &holders);
            }
            for (folder, files) in listings {
                self.repair(&cluster, folder, files).await?;
            }
        }
        let state = self.directory.lock();
        let is_pending = |it: &String| state.unsettled.contains(it) || self.copying.contains(it);
        for worker in leaving.iter().filter_map(|name| state.workers.get(name)) {
            if worker.is_leaving && !worker.files.keys().any(is_pending) {
                worker.send(Order::Released(v1::FileDone {}));
            }
        }
        Ok(())
    }

    fn update_workers(&mut self, heartbeats: &BTreeSet<String>, drained: BTreeSet<String>) {
        let state = &mut *self.directory.lock();
        let workers = state.workers.iter();
        let online = workers.filter(|(name, it)| it.is_leaving || heartbeats.contains(*name));
        let online: BTreeSet<String> = online.map(|(name, _)| name.clone()).collect();
        if self.online.is_empty() && !online.is_empty() {
            let own = self.mirror.store.listings().into_iter();
            state.unsettled.extend(own.map(|listing| listing.folder));
        }
        if !online.is_subset(&self.online) || !self.drained.is_subset(&drained) {
            state.unsettled.append(&mut self.incomplete);
        }
        let changed = online.symmetric_difference(&self.online);
        for worker in changed.chain(drained.symmetric_difference(&self.drained)) {
            state.unsettle(worker);
        }
        // The stream of a machine that has vanished stays open for longer than a hand-over waits.
        let is_lost = |(worker, _): &mut (String, _)| !online.contains(worker);
        if online.iter().any(|it| state.workers[it].is_leaving)
            && let Some((_, upload)) = self.upload.take_if(is_lost)
        {
            upload.abort();
        }
        self.online = online;
        self.drained = drained;
    }

    /// Returns the files of the folders whose turn it is.
    fn list_next_folders(&mut self) -> BTreeMap<String, Files> {
        let state = &mut *self.directory.lock();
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
    fn holders(&self, cluster: &Cluster, job: &Job, folder: &str, mut files: Files) -> Vec<Holder> {
        let state = self.directory.lock();
        let refusing = state.refusing_holders(folder);
        let coordinators = Holder {
            name: COORDINATORS.to_owned(),
            machine: self.machine.clone(),
            files: files.remove(COORDINATORS).unwrap_or_default(),
            accepts_copies: true,
            is_failing: state.is_upload_failing(),
            refuses_outputs: refusing.contains(COORDINATORS),
            ..Holder::default()
        };
        let workers = self.online.iter().filter_map(|name| {
            let worker = state.workers.get(name)?;
            Some(Holder {
                name: name.clone(),
                machine: worker.machine.clone(),
                files: files.remove(name).unwrap_or_default(),
                accepts_copies: cluster.may_hold(name, job) && !has_failed_recently(worker),
                is_leaving: worker.is_leaving || self.drained.contains(name),
                is_temporary: cluster.temporary.contains(name),
                is_failing: false,
                refuses_outputs: refusing.contains(name),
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
        if cluster.removed.contains(&folder) {
            for worker in self.directory.lock().workers.values_mut() {
                worker.num_unknown_files.remove(&folder);
            }
            return Ok(());
        }
        let known = names::job_of(&folder).and_then(|name| cluster.jobs.get(name));
        let (Some(known), Some(id)) = (known, FolderId::of_folder(&folder)) else {
            for (worker, names) in files.iter().filter(|_| !names::is_inputs_folder(&folder)) {
                let data = names.iter().filter(|it| RecordName::parse(it).is_none());
                self.report_unknown(worker, &folder, data.count());
            }
            return Ok(());
        };
        let job = &*known.job;
        if self.adopt(known, &folder, &files).await? {
            return Ok(());
        }
        self.clean_up(known, &folder, id, &files);
        if folder == known.folder {
            self.directory
                .lock()
                .unsettle_files_of(&job.replaced_checkpoints);
        }
        if self.directory.lock().is_new() {
            self.copying.insert(folder.clone());
            if !self.watched.contains(&folder) {
                self.watched.push_back(folder);
            }
            return Ok(());
        }
        let mut holders = self.holders(cluster, job, &folder, files);
        let mut plan = copies::plan(job, id, &holders);
        if !self.have_coordinators_room(job, &plan) {
            self.directory.lock().record_refusal(&folder, COORDINATORS);
            holders[0].refuses_outputs = true;
            plan = copies::plan(job, id, &holders);
        }
        let is_refused = holders.iter().any(|it| it.refuses_outputs);
        let may_recover =
            is_refused || (self.directory.lock().workers.values()).any(has_failed_recently);
        let is_watched =
            !job.has_ended() || !plan.copies.is_empty() || plan.is_incomplete && may_recover;
        if is_watched && !self.watched.contains(&folder) {
            self.watched.push_back(folder.clone());
        }
        for (set, is_member) in [
            (
                &mut self.copying,
                !plan.copies.is_empty() || is_refused && plan.is_endangered,
            ),
            (&mut self.incomplete, plan.is_incomplete),
        ] {
            if is_member {
                set.insert(folder.clone())
            } else {
                set.remove(&folder)
            };
        }
        self.carry_out(job, &folder, plan).await
    }

    fn is_uploading(&self) -> bool {
        (self.upload.as_ref()).is_some_and(|(_, it)| !it.is_finished())
    }

    /// Whether the coordinators can take all outputs that `plan` gives them. A part alone is of no use.
    fn have_coordinators_room(&self, job: &Job, plan: &Plan) -> bool {
        // The room that an upload has reserved would count twice.
        if self.is_uploading() {
            return true;
        }
        let copies = plan.copies.iter().filter(|(_, to)| to == COORDINATORS);
        let names = BTreeSet::from_iter(copies.map(|(name, _)| name));
        let sizes = names.into_iter().filter_map(|name| {
            let file = job.outputs.files().find(|it| it.name == *name)?;
            Some(file.bytes)
        });
        let bytes = sizes.fold(0, u64::saturating_add);
        bytes == 0 || bytes <= self.mirror.store.room(Margin::CoordinatorOutputs)
    }

    /// Lets a job adopt the newest record in a folder that the log lacks. Returns whether there
    /// was one to examine, in which case the folder's turn comes again.
    async fn adopt(
        &mut self,
        known: &KnownJob,
        folder: &str,
        files: &Files,
    ) -> Result<bool, Status> {
        let mut records = files
            .values()
            .flatten()
            .filter_map(|it| RecordName::parse(it));
        if records.all(|record| record.is_seen(&known.commits)) {
            return Ok(false);
        }
        let records = Records {
            driver: self.driver.clone(),
            directory: self.directory.clone(),
        };
        let mut candidates = records.unknown(&known.job.spec.name).await?.into_iter();
        let Some(candidate) = candidates.find(|it| it.key.folder == folder) else {
            return Ok(false);
        };
        let key = (folder.to_owned(), candidate.key.name.clone());
        if self.examined.contains(&key) {
            return Ok(false);
        }
        let is_current = folder == known.folder;
        match records.adopt(&known.job.spec, &candidate, is_current).await {
            Ok(()) => drop(self.examined.insert(key)),
            Err(status) => tracing::debug!("cannot adopt {}: {}", key.1, status.message()),
        }
        self.directory.lock().unsettled.insert(folder.to_owned());
        Ok(true)
    }

    /// Sends the workers the job's record, and the orders to remove the files that it retires. The
    /// coordinators remove their own files.
    fn clean_up(&self, known: &KnownJob, folder: &str, id: FolderId, files: &Files) {
        let store_folder = StoreFolder {
            job: &known.job,
            id,
            is_current: folder == known.folder,
            commits: &known.commits,
        };
        for (holder, names) in files.iter().filter(|(holder, _)| *holder != COORDINATORS) {
            let arrivals = self.directory.lock().arrivals(holder, folder);
            let cleanup = store_folder.clean_up(names, &arrivals);
            self.report_unknown(holder, folder, cleanup.unknown.len());
            // The record goes first, because an earlier one must not outlive its files.
            let record = (cleanup.needs_record).then(|| records::order(folder, &known.record));
            let removals = cleanup.removals.iter();
            let removals = removals.map(|it| Order::Remove(names::key(folder, it)));
            let orders = record.flatten().map(Order::StoreRecord).into_iter();
            if let Some(worker) = self.directory.lock().workers.get(holder) {
                orders.chain(removals).for_each(|order| worker.send(order));
            }
        }
    }

    /// Records the number of a worker's files in a folder that no job accounts for.
    fn report_unknown(&self, worker: &str, folder: &str, num_files: usize) {
        let mut state = self.directory.lock();
        let Some(known) = state.workers.get_mut(worker) else {
            return;
        };
        let counts = &mut known.num_unknown_files;
        if num_files == 0 {
            counts.remove(folder);
        } else if counts.insert(folder.to_owned(), num_files as u64).is_none() {
            tracing::warn!(
                worker,
                folder,
                "keeping {num_files} checkpoint files that no job lists"
            );
        }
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
        let mut files = copies::checkpoint_files(job).chain(copies::abandoned_files(job));
        let bytes = files
            .find(|it| it.name == key.name)
            .map_or(0, |it| it.bytes);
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
                    bytes,
                }));
            }
        } else if destination == COORDINATORS
            && !self.is_uploading()
            && let Some(source) = peers.into_iter().next()
        {
            let directory = self.directory.clone();
            let mirror = self.mirror.clone();
            let upload = upload(directory, mirror, source.worker.clone(), key, bytes);
            self.upload = Some((source.worker, crate::task::spawn(upload)));
        }
    }
}

fn has_failed_recently(worker: &Worker) -> bool {
    worker
        .failed_at
        .is_some_and(|at| at.elapsed() < FAILURE_BACKOFF)
}
