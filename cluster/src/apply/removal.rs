//! Removes finished jobs and dead workers, and decides which folders go with a job. See ADR 52.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{CommandResult, Effect, Refusal};
use crate::access::Actor;
use crate::command::RemovalCommand;
use crate::ids::{FolderId, JobName, WorkerName};
use crate::state::{
    ClusterState, FoundCheckpoints, Job, JobFiles, Manifest, OutcomeKind, folder_name, is_folder_of,
};

impl ClusterState {
    pub(super) fn apply_removal(
        &mut self,
        actor: Option<&Actor>,
        command: RemovalCommand,
    ) -> CommandResult {
        match command {
            RemovalCommand::Jobs { jobs, is_retention } => {
                if is_retention && !self.policy.retention.deletes_files {
                    return Err(Refusal::Queue("retention no longer deletes files".into()));
                }
                self.check_removal(actor, &jobs)?;
                for files in jobs {
                    self.jobs.remove(&files.job);
                    Arc::make_mut(&mut self.deletions).insert(files.key(), Arc::new(files));
                }
            }
            RemovalCommand::Deleted { machine, keys } => self.end_deletions(&machine, &keys),
            RemovalCommand::Worker(worker) => self.remove_worker(worker)?,
            RemovalCommand::Holder { worker, jobs } => self.remove_holder(&worker, &jobs),
        }
        Ok(Effect::Registered)
    }

    /// Repeats the leader's checks, because the state may have changed since.
    fn check_removal(&self, actor: Option<&Actor>, jobs: &[JobFiles]) -> Result<(), Refusal> {
        let needed = self.open_jobs().flat_map(|(_, job)| job.needed_folders());
        let needed: BTreeSet<&str> = needed.collect();
        for files in jobs {
            let name = &files.job;
            let job = self.jobs.get(name);
            let job = job.ok_or_else(|| Refusal::UnknownJob(name.to_string()))?;
            if actor.is_some_and(|actor| !actor.can_access_job_of(&job.spec.owner)) {
                return Err(Refusal::ForeignJob(name.to_string()));
            }
            let is_same = job.ids.is_none_or(|ids| ids.job == files.id)
                && job.submitted_ms == files.submitted_ms
                && job.newest_process.0 == files.newest_process;
            let problem = match job.removal_obstacle() {
                Some(obstacle) => obstacle,
                None if !is_same => "has been submitted again; check it, and repeat the command",
                None if files.folder_names().is_disjoint(&needed) => continue,
                None => "has files that another job needs; remove it after that job",
            };
            return Err(Refusal::BadJob(format!("job {name} {problem}")));
        }
        Ok(())
    }

    fn end_deletions(&mut self, machine: &str, keys: &[String]) {
        let deletions = Arc::make_mut(&mut self.deletions);
        for key in keys {
            if let Some(files) = deletions.get_mut(key)
                && Arc::make_mut(files).machines.remove(machine)
                && files.machines.is_empty()
            {
                deletions.remove(key);
            }
        }
    }

    fn remove_worker(&mut self, worker: WorkerName) -> Result<(), Refusal> {
        if let Some(name) = self.first_job_on(&worker) {
            return Err(Refusal::Queue(format!(
                "job {name} still has a rank on worker {worker}; wait until the job has moved, or \
                 cancel it"
            )));
        }
        if self.nodes.remove(&worker).is_none() {
            return Err(Refusal::UnknownWorker(worker));
        }
        self.draining.remove(&worker);
        self.auto_drains.remove(&worker);
        self.drain_reasons.remove(&worker);
        let keys: Vec<String> = self.deletions.keys().cloned().collect();
        self.end_deletions(worker.as_str(), &keys);
        Ok(())
    }

    fn remove_holder(&mut self, worker: &WorkerName, jobs: &[JobName]) {
        if self.nodes.contains_key(worker) {
            return;
        }
        for name in jobs {
            let Ok(job) = self.job_mut(name) else {
                continue;
            };
            // The last holder stays, because a file without any is in a shared folder.
            for file in job.repaired_files_mut().filter(|it| it.holders.len() > 1) {
                file.holders.retain(|holder| holder != worker.as_str());
            }
        }
    }

    /// Whether any of these checkpoints belongs to a removed job, and is about to be deleted.
    pub(super) fn is_being_deleted(&self, found: &FoundCheckpoints) -> bool {
        let names = BTreeSet::from_iter(found.manifests.iter().map(|it| folder_name(&it.folder)));
        let mut folders = self.deletions.values().flat_map(|files| &files.folders);
        folders.any(|folder| names.contains(folder_name(folder)))
    }
}

impl Job {
    /// Returns the reason why the job cannot be removed yet, to follow its name.
    #[must_use]
    pub fn removal_obstacle(&self) -> Option<&'static str> {
        if self.outcome().is_none() {
            return Some("has not ended; cancel it, and remove it once it has stopped");
        }
        self.is_storing_outputs()
            .then_some("is still storing its outputs; try again in a moment")
    }

    /// Whether the job's last change was to adopt a checkpoint from a world that the log has lost.
    /// Its recorded end then says nothing about the age of its work, and its owner may not know
    /// that the checkpoint has survived. `current` is its folder.
    #[must_use]
    pub fn has_stopped_at_lost_checkpoint(&self, current: FolderId) -> bool {
        let is_adopted =
            |it: &Manifest| it.is_imported() && FolderId::of_folder(&it.folder) == Some(current);
        // A checkpoint's stamp is later than those of all earlier worlds, even with a wrong clock.
        let last_world_ms = self.ledger.last().map_or(0, |world| world.stamp_ms);
        self.outcome()
            .is_some_and(|it| it.kind == OutcomeKind::Interrupted)
            && self.latest_manifest().is_some_and(is_adopted)
            && self.imported_stamp_ms > last_world_ms
    }

    /// Iterates over the job's checkpoints, including those that a rewind has abandoned.
    pub fn stored_checkpoints(&self) -> impl Iterator<Item = &Manifest> {
        let abandoned = self.branches.iter().flat_map(|record| &record.abandoned);
        self.resumable_checkpoints().chain(abandoned)
    }

    fn resumable_checkpoints(&self) -> impl Iterator<Item = &Manifest> {
        let previous = self.previous_checkpoints.iter();
        previous.flat_map(|it| &it.manifests).chain(&self.manifests)
    }

    /// Iterates over the names of the folders that the job may read: those of its checkpoints and,
    /// while it is open or can resume, those that a setting such as `model.from` mentions.
    pub fn needed_folders(&self) -> impl Iterator<Item = &str> {
        let can_resume = !self.has_completed() && !self.manifests.is_empty();
        let may_run = can_resume || !self.has_ended();
        let settings = self.spec.table().iter().filter(move |_| may_run);
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.@".contains(c);
        let words = settings.flat_map(move |(_, entry)| entry.text.split(is_separator));
        let checkpoints = self
            .resumable_checkpoints()
            .map(|it| folder_name(&it.folder));
        checkpoints.chain(words.filter(|word| FolderId::of_folder(word).is_some()))
    }

    /// Returns the folders that were created for this job: a path or URL for each that has had
    /// files, and otherwise a name. A folder from which it has only imported is not its own.
    #[must_use]
    pub fn own_folders(&self, current: FolderId) -> BTreeSet<String> {
        let name = &self.spec.name;
        let first = self.earlier_folders.first_history;
        let branches = || self.branches.iter().filter(|it| it.history >= first);
        let ids = branches().filter_map(|it| it.left_folder).chain([current]);
        let mut folders = self.earlier_folders.folders.clone();
        folders.extend(ids.map(|id| format!("{name}-{id}")));
        let fork = branches().find(|it| it.branch.parent.is_some());
        for manifest in self.stored_checkpoints().chain(&self.replaced_checkpoints) {
            let is_own = if manifest.is_imported() {
                fork.is_some_and(|it| it.branch.from_step == manifest.step)
            } else {
                manifest.history >= first
            };
            if is_own || folders.contains(folder_name(&manifest.folder)) {
                folders.insert(manifest.folder.clone());
            }
        }
        for outputs in self.outputs.stored.iter().chain(&self.outputs.replaced) {
            if outputs.file.is_some() && folders.contains(folder_name(&outputs.folder)) {
                folders.insert(outputs.folder.clone());
            }
        }
        folders.retain(|folder| is_folder_of(name, folder));
        folders
    }

    /// Records the job's folders, before a change after which nothing else might list them.
    pub(super) fn remember_folders(&mut self) {
        if let Some(ids) = self.ids {
            self.earlier_folders.folders = self.own_folders(ids.folder);
        }
    }
}
