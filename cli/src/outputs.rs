//! Collects the files that a job's program wrote on workers with private disks, for
//! `muster download` and `muster run --hosts`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use muster_client::Client;
use muster_cluster::text::format_count;
use muster_program::snapshot::{hash_file, name_some};
use muster_proto::convert;
use muster_rank::OutputsSummary;
use muster_storage::archive;

use crate::failure::Failure;
use crate::render::output::eprint_line;

/// The directory for files that differ between workers, with one subdirectory per worker.
const BY_WORKER_DIR: &str = "by-worker";

/// Returns the default destination of a job's outputs. Snapshots leave it out.
pub(crate) fn default_folder(job: &str) -> PathBuf {
    Path::new("muster-outputs").join(job)
}

/// The result of collecting a job's outputs.
#[derive(Debug, Default)]
pub(crate) struct Collected {
    /// The files that are now in the destination, relative to it.
    pub(crate) files: Vec<PathBuf>,
    /// The submitter's folder.
    pub(crate) program_folder: String,
    /// The workers that have no working directory for the job, because they have that folder.
    pub(crate) shared_workers: Vec<String>,
    /// One message for each worker or file that was left out.
    pub(crate) problems: Vec<String>,
}

impl Collected {
    /// Describes the files that were downloaded.
    pub(crate) fn describe(&self, destination: &Path) -> String {
        let names = self.files.iter().map(|name| name.to_string_lossy());
        let names = name_some(&names.collect::<Vec<_>>());
        let count = format_count(self.files.len() as u64, "file");
        format!("downloaded {count} to {}: {names}", destination.display())
    }
}

/// Downloads the outputs of `muster run --hosts`, replacing those of an earlier run.
pub(crate) async fn download_from_hosts(client: &Client, job: &str) {
    let destination = default_folder(job);
    let problems = match collect(client, job, &destination, true).await {
        Ok(collected) => {
            if !collected.files.is_empty() {
                eprint_line(&collected.describe(&destination));
            }
            collected.problems
        }
        Err(failure) => vec![failure.text],
    };
    for problem in &problems {
        eprint_line(&format!("warning: {problem}"));
    }
    if !problems.is_empty() {
        print_location_on_hosts(job);
    }
}

/// Prints where the hosts of `muster run --hosts` keep outputs that were not downloaded.
pub(crate) fn print_location_on_hosts(job: &str) {
    eprint_line(&format!(
        "note: a host without the program's folder keeps the outputs in work-UID/{job}-ID/files \
         in its state directory"
    ));
}

/// Downloads the outputs of every worker in a job's ledger.
pub(crate) async fn collect(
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
        collected.shared_workers = workers.into_iter().map(str::to_owned).collect();
        return Ok(collected);
    }
    let nodes = client.nodes().await?.nodes;
    let failed = |error| Failure::failed(format!("{}: {error}", destination.display()));
    // Stage the files on the destination's disk, without creating a folder that may stay empty.
    let absolute = std::path::absolute(destination).map_err(failed)?;
    let existing = absolute.ancestors().find(|path| path.exists());
    let staging = tempfile::Builder::new()
        .prefix(".muster-download-")
        .tempdir_in(existing.unwrap_or(&absolute))
        .map_err(failed)?;
    let last_ranks = ledger
        .worlds
        .last()
        .map_or(&[][..], |world| &world.ranks[..]);
    let mut versions = Versions::new();
    for (number, worker) in workers.into_iter().enumerate() {
        if !nodes
            .iter()
            .any(|node| node.worker == worker && node.connected)
        {
            let problem = format!("worker {worker} is offline, so any files on it are missing");
            // A job on spot machines loses workers as a matter of course.
            match last_ranks.iter().any(|rank| rank.worker == worker) {
                true => collected.problems.push(problem),
                false => eprint_line(&format!("warning: {problem}; it had left the job earlier")),
            }
            continue;
        }
        let into = staging.path().join(number.to_string());
        match fetch(client, job, worker, &into, &mut collected.problems).await {
            Ok(None) => collected.shared_workers.push(worker.to_owned()),
            Ok(Some(names)) => {
                for name in names {
                    let version = (worker, into.join(&name));
                    versions.entry(name).or_default().push(version);
                }
            }
            Err(error) => {
                let problem = format!("cannot get the files on worker {worker}: {error}");
                collected.problems.push(problem);
            }
        }
    }
    for (name, staged) in merge(&versions).map_err(failed)? {
        match place(staged, destination, &name, may_overwrite) {
            Ok(()) => collected.files.push(name),
            Err(error) => {
                let problem = format!("{}: {error}", destination.join(name).display());
                collected.problems.push(problem);
            }
        }
    }
    Ok(collected)
}

/// The workers that have each file, with the path of their copy.
type Versions<'a> = BTreeMap<PathBuf, Vec<(&'a str, PathBuf)>>;

/// Unpacks a worker's outputs and returns their names, or `None` if it has no working directory.
/// Adds a message to `problems` for each file that the worker could not read.
async fn fetch(
    client: &Client,
    job: &str,
    worker: &str,
    into: &Path,
    problems: &mut Vec<String>,
) -> io::Result<Option<Vec<PathBuf>>> {
    let mut file = tempfile::tempfile_in(into.parent().unwrap_or(into))?;
    let downloaded = client.download_outputs(job, worker, &mut file).await;
    downloaded.map_err(io::Error::other)?;
    let summary = OutputsSummary::split_from(&mut file)?;
    if let Some(error) = summary.error {
        return Err(io::Error::other(error));
    }
    let Some(folder) = summary.folder else {
        return Ok(None);
    };
    if let Some(names) = summary.skipped {
        eprint_line(&format!(
            "warning: skipped links and special files in {folder} on {worker}: {names}"
        ));
    }
    archive::unpack(BufReader::new(file), into)?;
    let entries = archive::list(into, |_| false)?.into_iter();
    let files = entries.filter(|(_, metadata)| metadata.is_file());
    let mut names: Vec<PathBuf> = files.map(|(name, _)| name).collect();
    names.retain(|name| !summary.unread.contains_key(&*name.to_string_lossy()));
    for (name, reason) in &summary.unread {
        problems.push(format!(
            "cannot read {name} in {folder} on {worker}: {reason}"
        ));
    }
    Ok(Some(names))
}

/// Returns the final name of each staged file. Identical copies become one file.
fn merge<'a>(versions: &'a Versions<'_>) -> io::Result<Vec<(PathBuf, &'a Path)>> {
    let mut files = Vec::new();
    for (name, copies) in versions {
        let mut hashes = BTreeSet::new();
        for (_, staged) in copies.iter().filter(|_| copies.len() > 1) {
            hashes.insert(hash_file(staged)?);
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
    fs::create_dir_all(destination)?;
    archive::create_dirs(destination, name.parent().unwrap_or(Path::new("")))?;
    let path = destination.join(name);
    if !may_overwrite && path.symlink_metadata().is_ok() {
        return match hash_file(&path).ok() == Some(hash_file(staged)?) {
            true => Ok(()),
            false => Err(io::Error::other(
                "a different file exists; pass --force to overwrite it, or another --output",
            )),
        };
    }
    fs::rename(staged, path)
}
