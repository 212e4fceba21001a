//! Lists the files of every job, and plans their removal. Decoding all finished jobs takes long, so
//! this works on a copy of the state, outside the state machine's task. See ADR 52.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::command::ResolveJob;
use muster_cluster::ids::JobName;
use muster_cluster::job::keys;
use muster_cluster::state::{Job, JobFiles, RecordedProgress, folder_name};

use crate::job_key::{JobKey, derived_job_id};
use crate::snapshot::Snapshot;

/// The start of a coordinator's name in [`JobFiles::machines`]. Its id follows.
pub const MEMBER_PREFIX: &str = "coordinator ";

/// The files of all jobs at one time.
#[derive(Debug)]
pub struct Catalog {
    /// The jobs, by name.
    pub jobs: BTreeMap<JobName, CatalogEntry>,
    /// The jobs that need a folder or have files in it, by the folder's name.
    readers: BTreeMap<String, BTreeSet<JobName>>,
    members: Vec<String>,
    workers: BTreeSet<String>,
}

/// The files of one job.
#[derive(Debug)]
pub struct CatalogEntry {
    /// Its folders, all of its inputs, and the workers that have run it or hold its files.
    pub files: JobFiles,
    /// The name of its events and logs.
    pub key: JobKey,
    /// The name of its phase.
    pub state: &'static str,
    /// The reason why it cannot be removed yet.
    pub obstacle: Option<&'static str>,
    /// See [`Job::has_stopped_at_lost_checkpoint`].
    pub has_lost_checkpoint: bool,
    /// The size of its checkpoints and outputs in folders and buckets.
    pub folder_bytes: u64,
    /// The size of one copy of those in the file stores.
    pub store_bytes: u64,
    /// Its own folders that are known to have had files.
    pub used_folders: BTreeSet<String>,
    /// The folders of other jobs from which it has imported checkpoints.
    pub imported_folders: BTreeSet<String>,
    /// The absolute paths of its program's folder and of the parents of its checkpoint folders.
    pub places: BTreeSet<String>,
}

impl Catalog {
    /// Lists the jobs of a snapshot. `checkpoints` is the default parent of their folders.
    #[must_use]
    pub fn new(snapshot: &Snapshot, checkpoints: &str, resolve_job: &ResolveJob) -> Self {
        let state = &snapshot.state;
        let members = snapshot.members.iter();
        let cluster_id = state.cluster_id.unwrap_or(snapshot.cluster_id);
        let mut catalog = Self {
            jobs: BTreeMap::new(),
            readers: BTreeMap::new(),
            members: (members.map(|(id, _)| format!("{MEMBER_PREFIX}{}", id.0))).collect(),
            workers: state.nodes.keys().map(ToString::to_string).collect(),
        };
        for (key, _) in snapshot.event_bytes() {
            let name = key.name.clone();
            let ended = || Some(snapshot.archive.get(&name, resolve_job).ok()??.0);
            let Some(job) = state.jobs.get(&name).cloned().or_else(ended) else {
                continue;
            };
            let mut entry = CatalogEntry::new(&job, key, &cluster_id, checkpoints);
            // A finished job reads nothing, but its results may be wherever its settings point.
            let settings = job.spec.table().iter().map(|(_, it)| it.text.as_str());
            let paths = settings.chain(entry.places.iter().map(String::as_str));
            for folder in job
                .needed_folders()
                .chain(paths.flat_map(work_folder_names))
            {
                let readers = catalog.readers.entry(folder.to_owned());
                readers.or_default().insert(name.clone());
            }
            (entry.files.machines).retain(|it| catalog.workers.contains(it));
            catalog.jobs.insert(name, entry);
        }
        catalog
    }

    /// Returns a job that needs a folder of `entry`, and is not among `removed`.
    #[must_use]
    pub fn reader_of(
        &self,
        entry: &CatalogEntry,
        removed: &BTreeSet<JobName>,
    ) -> Option<&JobFiles> {
        let folders = entry.files.folder_names().into_iter();
        let mut readers = folders.filter_map(|it| self.readers.get(it)).flatten();
        let reader = readers.find(|it| **it != entry.files.job && !removed.contains(*it))?;
        Some(&self.jobs.get(reader)?.files)
    }

    /// Returns the [`CatalogEntry::places`] of all jobs with their owners, each once. Those of
    /// recent submissions are first.
    #[must_use]
    pub fn places(&self) -> Vec<(&str, &str)> {
        let mut entries = Vec::from_iter(self.jobs.values());
        entries.sort_by_key(|entry| Reverse(entry.files.submitted_ms));
        let mut seen = BTreeSet::new();
        let places = entries.into_iter().flat_map(|entry| {
            let owner = entry.files.owner.as_str();
            entry.places.iter().map(move |path| (owner, path.as_str()))
        });
        places.filter(|place| seen.insert(*place)).collect()
    }

    /// Returns the records that remove these jobs, in the order in which to commit them. An input
    /// goes with the last job that lists it, on the workers of all these jobs that list it.
    #[must_use]
    pub fn plan(&self, names: &[JobName], online: &BTreeSet<String>) -> Vec<JobFiles> {
        let mut num_users: BTreeMap<&str, usize> = BTreeMap::new();
        for input in self.jobs.values().flat_map(|it| &it.files.inputs) {
            *num_users.entry(input.as_str()).or_default() += 1;
        }
        let mut entries = Vec::from_iter(names.iter().filter_map(|name| self.jobs.get(name)));
        // If only some are committed, no job may be left without the checkpoints that it imported.
        entries.sort_by_key(|entry| self.reader_of(entry, &BTreeSet::new()).is_some());
        let last_use_ms = entries.iter().map(|it| it.files.inputs_used_ms).max();
        let mut holders: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
        let mut plan = Vec::new();
        for entry in entries {
            let mut files = entry.files.clone();
            files.inputs_used_ms = last_use_ms.unwrap_or_default();
            files.inputs.retain(|input| {
                num_users.get_mut(input.as_str()).is_some_and(|count| {
                    *count = count.saturating_sub(1);
                    *count == 0
                })
            });
            for input in &entry.files.inputs {
                let workers = holders.entry(input).or_default();
                workers.extend(&entry.files.machines);
                if files.inputs.contains(input) {
                    files.machines.extend(workers.iter().copied().cloned());
                }
            }
            // The log lists neither former standbys, nor the holders that repair has replaced.
            let workers = match entry.store_bytes {
                0 => online,
                _ => &self.workers,
            };
            (files.machines).extend(workers.iter().chain(&self.members).cloned());
            if !entry.used_folders.is_empty() {
                files.machines.insert(JobFiles::SHARED_STORAGE.to_owned());
            }
            plan.push(files);
        }
        plan
    }
}

impl CatalogEntry {
    fn new(job: &Job, key: JobKey, cluster_id: &[u8; 16], checkpoints: &str) -> Self {
        let ids = (job.ids).unwrap_or_else(|| derived_job_id(cluster_id, key.removal_round).into());
        let own = job.own_folders(ids.folder);
        let parent = job.spec.checkpoint.folder.as_ref();
        let parent = parent.map_or(checkpoints.to_owned(), |it| it.display().to_string());
        let in_parent =
            |it: &String| format!("{}/{}", parent.trim_end_matches('/'), folder_name(it));
        let used_folders = BTreeSet::from_iter(own.iter().filter(|it| it.contains('/')).cloned());
        let ranks = job.ledger.iter().flat_map(|world| &world.ranks);
        let mut entry = Self {
            files: JobFiles {
                job: key.name.clone(),
                id: ids.job,
                owner: job.spec.owner.clone(),
                submitted_ms: job.submitted_ms,
                folders: (own.iter().map(in_parent).chain(used_folders.clone())).collect(),
                inputs: job.inputs().map(str::to_owned).collect(),
                inputs_used_ms: job.queue.ended_ms.unwrap_or(job.submitted_ms),
                newest_process: job.newest_process.0,
                machines: ranks.map(|it| it.location.worker.to_string()).collect(),
                progress: Some(RecordedProgress {
                    history: job.history,
                    generation: job.generation,
                    step: job.committed_step(),
                }),
            },
            key,
            state: job.phase.as_str(),
            obstacle: job.removal_obstacle(),
            has_lost_checkpoint: job.has_stopped_at_lost_checkpoint(ids.folder),
            folder_bytes: 0,
            store_bytes: 0,
            used_folders,
            imported_folders: BTreeSet::new(),
            places: BTreeSet::new(),
        };
        let stored = job
            .stored_checkpoints()
            .map(|it| (&it.folder, &it.files[..]));
        let outputs = job.outputs.stored.iter();
        let outputs = outputs.flat_map(|it| it.files().map(|file| (&it.folder, file)));
        // Archives share their parts.
        let outputs = BTreeMap::from_iter(outputs.map(|it| (&it.1.name, it))).into_values();
        let outputs = outputs.map(|(folder, file)| (folder, std::slice::from_ref(file)));
        for (folder, files) in stored.chain(outputs) {
            if !own.contains(folder) {
                entry.imported_folders.insert(folder.clone());
                continue;
            }
            for file in files {
                let total = if file.holders.is_empty() {
                    &mut entry.folder_bytes
                } else {
                    &mut entry.store_bytes
                };
                *total = total.saturating_add(file.bytes);
                entry.files.machines.extend(file.holders.iter().cloned());
            }
        }
        let folders = entry.files.folders.iter().chain(&entry.imported_folders);
        let parents = folders.filter_map(|it| Some(it.rsplit_once('/')?.0));
        let places = parents.chain(job.spec.table().get(keys::program::FOLDER));
        entry.places = places
            .filter(|it| it.starts_with('/'))
            .map(str::to_owned)
            .collect();
        entry
    }
}

/// Iterates over the names of the working directories, `work-UID/JOB-ID`, that a text mentions.
fn work_folder_names(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.@".contains(c);
    text.match_indices("/work-")
        .filter_map(move |(at, marker)| {
            let (uid, rest) = text[at + marker.len()..].split_once('/')?;
            uid.parse::<u32>().ok()?;
            rest.split(is_separator).next()
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_into_working_directories_name_one() {
        let text = "sh run.sh --out=/scratch/work-0/shell-0a/files/x /checkpoints/net-0b \
                    /work-items/net-0c '/home/ann/work-1501/net@ann-0d' /work-7";
        assert_eq!(
            Vec::from_iter(work_folder_names(text)),
            ["shell-0a", "net@ann-0d"]
        );
    }
}
