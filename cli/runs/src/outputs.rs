//! Collects the files that a job's program wrote on workers with private disks, for
//! `muster download` and `muster run --hosts`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_client::Client;
use muster_cluster::state::generation_of_archive;
use muster_cluster::text::format_count;
use muster_program::snapshot::name_some;
use muster_proto::{convert, v1};
use muster_rank::{OutputsSummary, ProgramFolder, hash_entry};
use muster_storage::{archive, durable, is_network_file_system};

use crate::failure::Failure;
use crate::notice::{self, WarningKind};

/// The directory for files that differ between workers, with one subdirectory per worker.
const BY_WORKER_DIR: &str = "by-worker";

/// The time between two checks that a worker is still online during a download.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the default destination of a job's outputs. Snapshots leave it out.
#[must_use]
pub fn default_folder(job: &str) -> PathBuf {
    // `USER/NAME` must not end up inside the folder of a job named `USER`.
    let name = muster_cluster::JobName::from_reference(job);
    Path::new("muster-outputs").join(name.as_ref().map_or(job, muster_cluster::JobName::as_str))
}

/// The result of collecting a job's outputs.
#[derive(Debug, Default)]
pub struct Collected {
    /// The files that are now in the destination, relative to it.
    pub files: Vec<PathBuf>,
    /// The submitter's folder.
    pub program_folder: String,
    /// The workers that have no working directory for the job, and share that folder with this
    /// machine.
    pub shared_workers: Vec<String>,
    /// One message for each worker or file that was left out.
    pub problems: Vec<String>,
}

impl Collected {
    /// Describes the files that were downloaded.
    #[must_use]
    pub fn describe(&self, destination: &Path) -> String {
        let names = self.files.iter().map(|name| name.to_string_lossy());
        let names = name_some(&names.collect::<Vec<_>>());
        let count = format_count(self.files.len() as u64, "file");
        format!("downloaded {count} to {}: {names}", destination.display())
    }
}

/// Downloads the outputs of `muster run --hosts`, replacing those of an earlier run.
pub async fn download_from_hosts(client: &Client, job: &str) {
    let destination = default_folder(job);
    let problems = match collect(client, job, &destination, true).await {
        Ok(collected) => {
            if !collected.files.is_empty() {
                notice::status(&collected.describe(&destination));
            }
            collected.problems
        }
        Err(failure) => vec![failure.text],
    };
    for problem in &problems {
        notice::warn(WarningKind::Service, problem);
    }
    if !problems.is_empty() {
        report_location_on_hosts(job);
    }
}

/// Prints where the hosts of `muster run --hosts` keep outputs that were not downloaded.
pub fn report_location_on_hosts(job: &str) {
    notice::note(&format!(
        "a host without the program's folder keeps the outputs in work-UID/{job}-ID/files \
         in its state directory"
    ));
}

/// Downloads the outputs of every worker in a job's ledger.
///
/// # Errors
/// Returns an error if the job has no outputs to download yet, or they cannot be fetched or
/// written.
pub async fn collect(
    client: &Client,
    job: &str,
    destination: &Path,
    may_overwrite: bool,
) -> Result<Collected, Failure> {
    let ledger = client.ledger(job).await?;
    let spec = ledger.job_spec.map(convert::job_from_proto);
    let spec = spec.and_then(Result::ok);
    let Some(folder) = spec
        .as_ref()
        .and_then(|spec| spec.table().get("program.folder"))
    else {
        return Err(Failure::bad_input(format!(
            "job {job} runs no program, so it has no output files; use `muster export {job}` to \
             get its model"
        )));
    };
    let ranks = ledger.worlds.iter().flat_map(|world| &world.ranks);
    let workers: BTreeSet<&str> = ranks.map(|rank| rank.worker.as_str()).collect();
    let mut collected = Collected {
        program_folder: folder.to_owned(),
        ..Collected::default()
    };
    // A job without a snapshot always runs in the submitter's folder.
    if spec.iter().all(|spec| spec.inputs().next().is_none()) {
        let workers: Vec<String> = workers.into_iter().map(str::to_owned).collect();
        if workers.is_empty() || Path::new(folder).is_dir() {
            collected.shared_workers = workers;
        } else {
            collected.problems.push(format!(
                "job {job} was submitted without a snapshot and ran in {folder} on {}, which this \
                 machine does not have; copy its files from there",
                name_some(&workers)
            ));
        }
        return Ok(collected);
    }
    let nodes = client.nodes().await?.nodes;
    let view = client.job(job).await?;
    let failed = |error| Failure::failed(format!("{}: {error}", destination.display()));
    let staging = create_staging_folder(destination).map_err(failed)?;
    let last_ranks = ledger
        .worlds
        .last()
        .map_or(&[][..], |world| &world.ranks[..]);
    let mut last_generations = BTreeMap::new();
    for world in &ledger.worlds {
        last_generations.extend(
            world
                .ranks
                .iter()
                .map(|rank| (rank.worker.as_str(), world.generation)),
        );
    }
    let mut directories = Vec::new();
    for (number, worker) in workers.into_iter().enumerate() {
        let report_missing = |problem: String, problems: &mut Vec<String>| {
            // A job on spot machines loses workers as a matter of course.
            if last_ranks.iter().any(|rank| rank.worker == worker) {
                problems.push(problem);
            } else {
                notice::warn(
                    WarningKind::Service,
                    &format!("{problem}; it had left the job earlier"),
                );
            }
        };
        let is_online = nodes.iter().any(|it| it.worker == worker && it.connected);
        let into = staging.path().join(number.to_string());
        let source = Source {
            client,
            job,
            view: &view,
            worker,
            last_generation: last_generations[worker],
            program_folder: folder,
        };
        match source
            .fetch(is_online, &into, &mut collected.problems)
            .await
        {
            Ok(Fetched::Offline) => {
                let problem = format!("worker {worker} is offline, so any files on it are missing");
                report_missing(problem, &mut collected.problems);
            }
            Ok(Fetched::NoWorkFolder(summary)) => match check_shared(&summary, worker, folder) {
                Ok(()) => collected.shared_workers.push(worker.to_owned()),
                Err(problem) => report_missing(problem, &mut collected.problems),
            },
            Ok(Fetched::Files { files, summary }) => directories.push((worker, files, summary)),
            Err(error) => {
                let problem = format!("cannot get the files on worker {worker}: {error}");
                collected.problems.push(problem);
            }
        }
    }
    let versions = newest_versions(&directories);
    durable::sync_tree(staging.path()).map_err(failed)?;
    for (name, staged) in merge(&versions).map_err(failed)? {
        match place(staged, destination, &name, may_overwrite) {
            Ok(()) => collected.files.push(name),
            Err(error) => {
                let problem = format!("{}: {error}", destination.join(name).display());
                collected.problems.push(problem);
            }
        }
    }
    let folders = collected.files.iter().flat_map(|it| it.ancestors().skip(1));
    let folders = BTreeSet::from_iter(folders);
    directories.sort_by_key(|(_, _, summary)| summary.generation);
    for (_, _, summary) in &directories {
        let is_downloaded = |name: &Path| folders.contains(name);
        let finished = summary.listing.finish_folders(destination, is_downloaded);
        finished.map_err(failed)?;
    }
    durable::sync_names(destination, &collected.files).map_err(failed)?;
    Ok(collected)
}

/// Returns the copies of each file, without those that a script has deleted or replaced, or has taken
/// along to another worker.
fn newest_versions<'a>(directories: &[(&'a str, Staged, OutputsSummary)]) -> Versions<'a> {
    let mut versions = Versions::new();
    for (worker, files, summary) in directories {
        let successors = directories
            .iter()
            .filter(|(other, _, it)| other != worker && it.continues(summary));
        let successors = Vec::from_iter(successors.map(|(_, files, _)| files));
        for (name, staged) in files {
            let mut listings = directories.iter().map(|(_, _, it)| &it.listing);
            let is_obsolete = listings.any(|it| it.is_obsolete(name, staged));
            if !is_obsolete && successors.iter().all(|files| !files.contains_key(name)) {
                versions
                    .entry(name.clone())
                    .or_default()
                    .push((*worker, staged.clone()));
            }
        }
    }
    versions
}

/// Creates a temporary folder on the destination's disk, but not the destination, which may stay
/// empty.
fn create_staging_folder(destination: &Path) -> io::Result<tempfile::TempDir> {
    let absolute = std::path::absolute(destination)?;
    let existing = absolute.ancestors().find(|path| path.exists());
    tempfile::Builder::new()
        .prefix(".muster-download-")
        .tempdir_in(existing.unwrap_or(&absolute))
}

/// Checks that a worker without a working directory has the same `folder` as this machine, so that
/// there is nothing to download. Otherwise returns what is known about the job's files.
fn check_shared(summary: &OutputsSummary, worker: &str, folder: &str) -> Result<(), String> {
    let path = summary.missing_folder.as_deref();
    let path = path.unwrap_or("work-UID/JOB-ID/files");
    let remedy = "restore that directory from a backup, or submit the job again";
    match &summary.program_folder {
        ProgramFolder::Found(origin)
            if origin.is(folder.as_ref(), is_network_file_system(folder.as_ref())) =>
        {
            Ok(())
        }
        ProgramFolder::Found(_) => Err(format!(
            "worker {worker} has no working directory {path}, and does not share its folder \
             {folder} with this machine; if the job ran in that folder, copy its files from there, \
             and otherwise {remedy}"
        )),
        ProgramFolder::Missing => Err(format!(
            "the job's files on worker {worker} are gone: it has neither the working directory \
             {path} nor {folder}. If the job has started there, the worker was reinstalled, its \
             MUSTER_WORK was changed or the directory was deleted; {remedy}"
        )),
        ProgramFolder::Unknown => Err(format!(
            "worker {worker} has no working directory {path}, and it or the coordinator is too old \
             to tell whether the job ran in {folder}; look for the files there"
        )),
    }
}

/// The reply of one worker.
enum Fetched {
    /// The files that were unpacked and verified.
    Files {
        files: Staged,
        summary: OutputsSummary,
    },
    NoWorkFolder(OutputsSummary),
    /// The worker is offline, and has stored nothing.
    Offline,
}

/// The path at which each file was unpacked, by its name.
type Staged = BTreeMap<PathBuf, PathBuf>;

/// The workers that have each file, with the path of their copy.
type Versions<'a> = BTreeMap<PathBuf, Vec<(&'a str, PathBuf)>>;

/// The outputs of a job on one of its workers.
struct Source<'a> {
    client: &'a Client,
    job: &'a str,
    view: &'a v1::JobView,
    worker: &'a str,
    /// The last world with a rank on the worker.
    last_generation: u64,
    program_folder: &'a str,
}

impl Source<'_> {
    /// Unpacks the files from the worker, and adds those that only its stored archives have. The
    /// newest version of a file wins.
    async fn fetch(
        &self,
        is_online: bool,
        into: &Path,
        problems: &mut Vec<String>,
    ) -> io::Result<Fetched> {
        let view = self.view;
        let worker = self.worker;
        let entries = view.outputs.iter().rev().filter(|it| it.worker == worker);
        let entries: Vec<&v1::StoredOutputs> = entries.collect();
        // A suspended script has stored its outputs too.
        let newest = entries
            .first()
            .and_then(|it| generation_of_archive(&it.file.as_ref()?.name));
        let has_newest = newest.is_some_and(|generation| generation.0 >= self.last_generation);
        let is_current = has_newest || view.outcome.is_some() && !view.is_storing_outputs;
        let is_stored = is_current && entries.first().is_some_and(|it| it.problem.is_empty());
        let mut result = if is_online {
            tokio::select! {
                fetched = Box::pin(self.read(None, into, problems)) => fetched,
                () = Box::pin(self.until_offline()), if is_stored => Ok(Fetched::Offline),
            }
        } else {
            Ok(Fetched::Offline)
        };
        let live_id = match &result {
            Ok(Fetched::Files { summary, .. }) => Some(summary.directory_id),
            _ => None,
        };
        if live_id.is_none()
            && let Some(summary) = self.recorded_program_folder()
        {
            result = Ok(Fetched::NoWorkFolder(summary));
        }
        // The job wrote no files on this worker.
        if is_stored && entries[0].file.is_none() && live_id.is_none() {
            result = Ok(Fetched::Files {
                files: Staged::new(),
                summary: OutputsSummary::default(),
            });
        }
        for (age, &stored) in entries.iter().enumerate() {
            if stored.file.is_none() || live_id == Some(stored.directory_id) {
                continue;
            }
            let into = into.with_extension(age.to_string());
            match (self.read(Some(stored), &into, problems).await, &mut result) {
                (
                    Ok(Fetched::Files {
                        files: mut older, ..
                    }),
                    Ok(Fetched::Files { files, summary }),
                ) => {
                    older.retain(|name, staged| !summary.listing.is_obsolete(name, staged));
                    add_older_files(files, older, worker);
                }
                (Ok(_), Ok(Fetched::Files { .. })) => {}
                (Ok(fetched), result) => {
                    *result = Ok(fetched);
                    if !entries[0].problem.is_empty() {
                        problems.push(describe_problem(entries[0]));
                    }
                    if age > 0 || !is_current {
                        problems.push(format!("the files of {worker} are from an earlier run"));
                    }
                }
                (Err(error), _) => {
                    problems.push(format!("cannot get the stored files of {worker}: {error}"));
                }
            }
        }
        result
    }

    /// Returns the worker's last report, if the job ran in the program's folder there. The worker's
    /// name may belong to another machine by now.
    fn recorded_program_folder(&self) -> Option<OutputsSummary> {
        let origin = serde_json::from_str(self.view.program_folders.get(self.worker)?).ok()?;
        let summary = OutputsSummary {
            program_folder: ProgramFolder::Found(origin),
            ..OutputsSummary::default()
        };
        check_shared(&summary, self.worker, self.program_folder)
            .is_ok()
            .then_some(summary)
    }

    /// Returns once the worker misses its heartbeats, long before a request to it would time out.
    async fn until_offline(&self) {
        let is_online = |node: &v1::NodeView| node.worker == self.worker && node.connected;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let reply = self.client.nodes().await;
            if reply.is_ok_and(|reply| !reply.nodes.iter().any(is_online)) {
                return;
            }
        }
    }

    /// Downloads and unpacks a stored archive, or else the worker's own files.
    async fn read(
        &self,
        stored: Option<&v1::StoredOutputs>,
        into: &Path,
        problems: &mut Vec<String>,
    ) -> io::Result<Fetched> {
        let client = self.client;
        let job = self.job;
        let worker = self.worker;
        let mut file = tempfile::tempfile_in(into.parent().unwrap_or(into))?;
        let archive = stored.and_then(|it| Some((&it.folder, it.file.as_ref()?)));
        let Some((folder, archive)) = archive else {
            let downloaded = client.download_outputs(job, worker, &mut file).await;
            downloaded.map_err(io::Error::other)?;
            return unpack(file, worker, into, problems);
        };
        if archive.holders.is_empty() {
            muster_storage::open(folder)?.get(&archive.name, &mut file)?;
        } else {
            let downloaded = client.download_checkpoint_file(job, &archive.name, &mut file);
            downloaded.await.map_err(io::Error::other)?;
        }
        muster_rank::verify_outputs(&file, archive)?;
        unpack(file, worker, into, problems)
    }
}

/// Adds the files of an older archive that are missing, and names them in a warning.
fn add_older_files(files: &mut Staged, mut older: Staged, worker: &str) {
    older.retain(|name, _| !files.contains_key(name));
    if !older.is_empty() {
        let names: Vec<_> = older.keys().map(|name| name.to_string_lossy()).collect();
        let names = name_some(&names);
        notice::warn(
            WarningKind::Service,
            &format!("these files are from an earlier run on {worker}: {names}"),
        );
    }
    files.append(&mut older);
}

/// Unpacks a worker's outputs. Adds a message to `problems` for each file that the worker could not
/// read.
fn unpack(
    mut file: fs::File,
    worker: &str,
    into: &Path,
    problems: &mut Vec<String>,
) -> io::Result<Fetched> {
    let summary = OutputsSummary::split_from(&mut file)?;
    if let Some(error) = summary.error {
        return Err(io::Error::other(error));
    }
    let Some(folder) = &summary.folder else {
        return Ok(Fetched::NoWorkFolder(summary));
    };
    if let Some(names) = &summary.skipped {
        notice::warn(
            WarningKind::Service,
            &format!("skipped special files, and links that leave {folder} on {worker}: {names}"),
        );
    }
    archive::unpack(BufReader::new(file), into)?;
    let entries = archive::list(into, |_| false)?.into_iter();
    let files = entries.filter(|(_, metadata)| metadata.is_file());
    let mut names: Vec<PathBuf> = files.map(|(name, _)| name).collect();
    names.retain(|name| !summary.unread.contains_key(&*name.to_string_lossy()));
    if let Some(expected) = &summary.digest
        && *expected != archive::digest(into, &names)?
    {
        return Err(io::Error::other(
            "the saved files differ from those that it sent; try again, or choose an --output on \
             another disk",
        ));
    }
    for (name, reason) in &summary.unread {
        problems.push(format!(
            "cannot read {name} in {folder} on {worker}: {reason}"
        ));
    }
    summary.listing.apply(into)?;
    let entries = archive::list(into, |_| false)?.into_iter();
    names.extend(entries.filter_map(|(name, it)| it.is_symlink().then_some(name)));
    let files = names.iter().map(|name| (name.clone(), into.join(name)));
    Ok(Fetched::Files {
        files: files.collect(),
        summary,
    })
}

/// Returns the final name of each staged file. Identical copies become one file.
fn merge<'a>(versions: &'a Versions<'_>) -> io::Result<Vec<(PathBuf, &'a Path)>> {
    let mut files = Vec::new();
    for (name, copies) in versions {
        let mut hashes = BTreeSet::new();
        for (_, staged) in copies.iter().filter(|_| copies.len() > 1) {
            hashes.insert(hash_entry(staged)?);
        }
        // Another worker may have a file where this one has a directory.
        let is_blocked = name
            .ancestors()
            .skip(1)
            .any(|dir| versions.contains_key(dir));
        if hashes.len() <= 1 && !is_blocked {
            files.push((name.clone(), copies[0].1.as_path()));
            continue;
        }
        for (worker, staged) in copies {
            let name = Path::new(BY_WORKER_DIR).join(worker).join(name);
            files.push((name, staged.as_path()));
        }
    }
    Ok(files)
}

/// Moves a staged file to `destination/name`.
fn place(staged: &Path, destination: &Path, name: &Path, may_overwrite: bool) -> io::Result<()> {
    durable::create_folder(destination, 0o777)?;
    archive::create_dirs(destination, name.parent().unwrap_or(Path::new("")))?;
    let path = destination.join(name);
    if !may_overwrite && path.symlink_metadata().is_ok() {
        return if hash_entry(&path).ok() == Some(hash_entry(staged)?) {
            Ok(())
        } else {
            Err(io::Error::other(
                "a different file exists; pass --force to overwrite it, or another --output",
            ))
        };
    }
    fs::rename(staged, path)
}

/// Describes the problem of an entry that has one.
#[must_use]
pub fn describe_problem(stored: &v1::StoredOutputs) -> String {
    let worker = &stored.worker;
    let problem = &stored.problem;
    format!("not all outputs on {worker} are stored: {problem}")
}

#[cfg(test)]
mod tests {
    use muster_program::snapshot::Origin;

    use super::*;

    #[test]
    fn files_are_already_there_only_if_the_worker_has_this_very_folder() {
        let [here, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let found = |folder: &Path| ProgramFolder::Found(Origin::of(folder, []).unwrap());
        let check = |program_folder| {
            let summary = OutputsSummary {
                program_folder,
                ..OutputsSummary::default()
            };
            check_shared(&summary, "w", here.path().to_str().unwrap())
        };
        assert_eq!(check(found(here.path())), Ok(()));
        for (program_folder, expected) in [
            (found(elsewhere.path()), "does not share its folder"),
            (ProgramFolder::Missing, "are gone"),
            (ProgramFolder::Unknown, "too old"),
        ] {
            let problem = check(program_folder).unwrap_err();
            assert!(problem.contains(expected), "{problem}");
        }
    }
}
