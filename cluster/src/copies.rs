//! Decides where the files of a checkpoint are kept if its folder is not shared: on two machines,
//! for as long as the job lists the checkpoint. One of them must be a machine that lasts. `cleanup`
//! decides about all other files.

mod cleanup;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::ids::FolderId;
use crate::state::{FileRef, Job, Manifest};

pub use cleanup::{Cleanup, RecordName, StoreFolder, step_of};

/// The number of machines that keep each file.
pub const NUM_COPIES: usize = 2;

/// The name of the coordinators as a holder. No worker can have it.
pub const COORDINATORS: &str = "(coordinators)";

/// The only holder of a file whose copies are all gone. No worker can have this name either.
pub const LOST: &str = "(lost)";

/// An online worker, or the coordinators together, as a place for one job's files.
#[derive(Clone, Debug, Default)]
pub struct Holder {
    /// The worker's name, or [`COORDINATORS`].
    pub name: String,
    /// The host's id, a slash, and the container's id. Holders with one id count as one machine.
    pub machine: String,
    /// The names of the job's files that it has.
    pub files: BTreeSet<String>,
    /// Whether it may be given more of them.
    pub accepts_copies: bool,
    /// Whether it is drained or shutting down. Its files can be copied, but do not count.
    pub is_leaving: bool,
    /// Whether it may vanish with its disk, together with other such holders.
    pub is_temporary: bool,
    /// Whether copies to it have been failing, so that another holder is needed in the meantime.
    pub is_failing: bool,
    /// Whether it has no room for the job's outputs. It still takes checkpoints.
    pub refuses_outputs: bool,
}

impl Holder {
    fn host(&self) -> Option<&str> {
        self.machine.split('/').next()
    }

    /// Whether a copy on `other` adds nothing to one on this holder. A temporary worker's files go
    /// with the worker, even if its machine stays.
    #[must_use]
    pub fn shares_fate_with(&self, other: &Self) -> bool {
        self.machine == other.machine && self.is_temporary == other.is_temporary
    }
}

fn has_lasting(holders: &[&Holder]) -> bool {
    holders.iter().any(|holder| !holder.is_temporary)
}

/// Whether all copies of a file are gone.
#[must_use]
pub fn is_lost(holders: &[String]) -> bool {
    holders == [LOST]
}

/// The changes that a job's files need.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The files to copy, each with its destination.
    pub copies: Vec<(String, String)>,
    /// The surplus copies to remove, each with its holder.
    pub removals: Vec<(String, String)>,
    /// The holders to record, for each file whose manifest names other ones.
    pub holders: BTreeMap<String, Vec<String>>,
    /// Whether a file has too few copies on workers, even if no machine can take one.
    pub is_incomplete: bool,
    /// Whether a file is only on holders that are leaving.
    pub is_endangered: bool,
}

/// Returns all checkpoints that a job can resume from.
pub fn checkpoints(job: &Job) -> impl Iterator<Item = &Manifest> {
    let previous = job.previous_checkpoints.iter();
    let manifests = previous.flat_map(|previous| &previous.manifests);
    manifests.chain(&job.manifests)
}

/// Returns the files of those checkpoints, and the archives of outputs, which are kept like them.
pub fn checkpoint_files(job: &Job) -> impl Iterator<Item = &FileRef> {
    let files = checkpoints(job).flat_map(|manifest| &manifest.files);
    files.chain(job.outputs.files())
}

/// Returns the files of the checkpoints that rewinds have abandoned. They are not repaired, and
/// their holders are not kept up to date.
pub fn abandoned_files(job: &Job) -> impl Iterator<Item = &FileRef> {
    let manifests = job.branches.iter().flat_map(|record| &record.abandoned);
    manifests.flat_map(|manifest| &manifest.files)
}

/// Whether the coordinators must keep a checkpoint file that they have, or that one of them has.
#[must_use]
pub fn needs_coordinators(file: &FileRef) -> bool {
    file.holders.len() < NUM_COPIES || file.holders.iter().any(|name| name == COORDINATORS)
}

/// Iterates over the holders that can take another copy of a file that `existing` have, best first.
/// `holders` are sorted by name. Each worker's first choice is the next one, which spreads the load.
pub fn destinations<'a>(
    existing: &[&Holder],
    holders: &'a [Holder],
) -> impl Iterator<Item = &'a Holder> {
    let source = existing.first().map_or("", |holder| &holder.name);
    let (before, after) = holders.split_at(holders.partition_point(|it| *it.name <= *source));
    let needs_lasting = !has_lasting(existing);
    let tiers = [(false, false), (false, true), (true, false), (true, true)];
    let tiers = [false, true].into_iter().flat_map(move |is_unsafe| {
        tiers.map(|(shares_host, is_coordinators)| (is_unsafe, shares_host, is_coordinators))
    });
    tiers.flat_map(move |tier| {
        after.iter().chain(before).filter(move |holder| {
            let is_unsafe = needs_lasting && holder.is_temporary;
            let shares_host = existing.iter().any(|it| it.host() == holder.host());
            (is_unsafe, shares_host, holder.name == COORDINATORS) == tier
                && holder.accepts_copies
                && !holder.is_leaving
                && existing.iter().all(|it| !it.shares_fate_with(holder))
        })
    })
}

/// Returns the holders that must get a copy of a file, of which `counted` are not enough.
fn next_copies<'a>(job: &Job, counted: &[&Holder], holders: &'a [Holder]) -> Vec<&'a Holder> {
    let candidates = || destinations(counted, holders);
    if has_lasting(counted) {
        // Each new machine of a pool would otherwise fetch the files of all finished jobs.
        let is_useful = |holder: &&Holder| job.has_world() || !holder.is_temporary;
        return Vec::from_iter(candidates().find(is_useful));
    }
    let lasting = candidates().find(|holder| !holder.is_temporary);
    let needs_substitute = counted.len() < NUM_COPIES && lasting.is_none_or(|it| it.is_failing);
    let substitute = candidates().find(|holder| needs_substitute && holder.is_temporary);
    lasting.into_iter().chain(substitute).collect()
}

/// Returns the copies, removals and records that a job's files in one folder need. `holders` are
/// sorted by name.
#[must_use]
pub fn plan(job: &Job, folder: FolderId, holders: &[Holder]) -> Plan {
    let mut plan = Plan::default();
    let manifests = checkpoints(job).filter(|it| FolderId::of_folder(&it.folder) == Some(folder));
    let files = manifests.flat_map(|manifest| &manifest.files);
    place(job, files, holders, &mut plan);
    let mut with_room = Cow::Borrowed(holders);
    for index in (0..holders.len()).filter(|it| holders[*it].refuses_outputs) {
        with_room.to_mut()[index].accepts_copies = false;
    }
    place(job, job.outputs.files_in(folder), &with_room, &mut plan);
    rescue_abandoned(job, folder, holders, &mut plan);
    plan
}

fn place<'a>(
    job: &Job,
    files: impl Iterator<Item = &'a FileRef>,
    holders: &[Holder],
    plan: &mut Plan,
) {
    for file in files.filter(|file| !file.holders.is_empty()) {
        let has_file = |holder: &&Holder| holder.files.contains(&file.name);
        let mut sources: Vec<&Holder> = holders.iter().filter(has_file).collect();
        if sources.is_empty() {
            continue;
        }
        sources.sort_by_key(|holder| (holder.is_temporary, !file.holders.contains(&holder.name)));
        let mut counted: Vec<&Holder> = Vec::new();
        for holder in sources.iter().filter(|holder| !holder.is_leaving) {
            if counted.len() < NUM_COPIES && counted.iter().all(|it| !it.shares_fate_with(holder)) {
                counted.push(holder);
            }
        }
        // A running job soon retires its files, so only those of other jobs are moved.
        if !job.has_world() {
            relieve_coordinators(&file.name, &mut counted, holders, plan);
        }
        let mut names: Vec<String> = counted.iter().map(|holder| holder.name.clone()).collect();
        let is_complete = counted.len() == NUM_COPIES && has_lasting(&counted);
        if !is_complete {
            plan.is_incomplete = true;
            plan.is_endangered |= counted.is_empty();
            for holder in next_copies(job, &counted, holders) {
                plan.copies.push((file.name.clone(), holder.name.clone()));
            }
            // A holder that is offline may return with its copy.
            let has_lost = |name: &String| {
                let online = holders.iter().find(|holder| holder.name == *name);
                name == LOST || online.is_some_and(|holder| !has_file(&holder))
            };
            names.extend(file.holders.iter().filter(|name| !has_lost(name)).cloned());
        }
        names.sort();
        names.dedup();
        if names == file.holders && is_complete && job.has_ended() {
            // Workers keep the files that their ranks have restored.
            let surplus = sources.iter().filter(|it| !names.contains(&it.name));
            plan.removals
                .extend(surplus.map(|holder| (file.name.clone(), holder.name.clone())));
        } else if names != file.holders && !names.is_empty() {
            plan.holders.insert(file.name.clone(), names);
        }
    }
}

/// Makes one copy of each abandoned file that only leaving holders have.
fn rescue_abandoned(job: &Job, folder: FolderId, holders: &[Holder], plan: &mut Plan) {
    let manifests = job.branches.iter().flat_map(|record| &record.abandoned);
    let manifests = manifests.filter(|it| FolderId::of_folder(&it.folder) == Some(folder));
    for file in manifests.flat_map(|manifest| &manifest.files) {
        let sources = || holders.iter().filter(|it| it.files.contains(&file.name));
        let is_planned = plan.copies.iter().any(|(name, _)| *name == file.name);
        if !is_planned && sources().next().is_some() && sources().all(|it| it.is_leaving) {
            let destination = destinations(&[], holders).next();
            let copy = destination.map(|holder| (file.name.clone(), holder.name.clone()));
            plan.copies.extend(copy);
        }
    }
}

/// Moves the coordinators' copy of a file to a lasting worker, if one is a better place for it.
/// `counted` are the holders whose copies count.
fn relieve_coordinators<'a>(
    file: &str,
    counted: &mut [&'a Holder],
    holders: &'a [Holder],
    plan: &mut Plan,
) {
    let position = counted.iter().position(|it| it.name == COORDINATORS);
    let Some(position) = position.filter(|_| counted.len() == NUM_COPIES) else {
        return;
    };
    let mut others = counted.to_vec();
    others.remove(position);
    let better = destinations(&others, holders).take_while(|it| it.name != COORDINATORS);
    let better: Vec<&Holder> = better.filter(|it| !it.is_temporary).collect();
    if let Some(worker) = better.iter().find(|it| it.files.contains(file)) {
        counted[position] = worker;
    } else {
        plan.is_incomplete = true;
        let copy = better.first().map(|it| (file.to_owned(), it.name.clone()));
        plan.copies.extend(copy);
    }
}

/// A job's checkpoint folder, as one of its workers sees it.
#[derive(Clone, Copy, Debug)]
pub struct FolderView<'a> {
    /// The worker's [`Holder::machine`].
    pub machine: &'a str,
    /// The text of the folder's marker file; empty if the worker cannot write there.
    pub id: &'a str,
    /// Whether the folder is on a network file system.
    pub is_on_network: bool,
}

/// The reach of a job's checkpoint folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// All of the job's machines see one folder, which outlives each of them.
    Shared,
    /// The job runs on one machine, whose disk has the folder.
    OneMachine,
    /// The job's machines see different folders, or cannot write to theirs.
    Private,
}

/// Returns the reach of a folder, or `None` if no worker has looked at it.
#[must_use]
pub fn sharing(views: &[FolderView<'_>]) -> Option<Sharing> {
    let first = views.first()?;
    let outlives_machine = |view: &FolderView| view.is_on_network || view.machine != first.machine;
    Some(
        if first.id.is_empty() || views.iter().any(|view| view.id != first.id) {
            Sharing::Private
        } else if views.iter().any(outlives_machine) {
            Sharing::Shared
        } else {
            Sharing::OneMachine
        },
    )
}

#[cfg(test)]
mod tests;
