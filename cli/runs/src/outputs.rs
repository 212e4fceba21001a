//! Collects the files that a job's program wrote on workers with private disks, for
//! `muster download` and `muster run --hosts`.

mod fetch;
mod merge;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use muster_client::Client;
use muster_cluster::job::{JobSpec, keys};
use muster_cluster::text::format_count;
use muster_program::snapshot::name_some;
use muster_proto::{convert, v1};
use muster_storage::durable;

use crate::failure::Failure;
use crate::notice::{self, WarningKind};
use fetch::{Fetched, Source, check_shared};
use merge::{merge, newest_versions, place};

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
    /// Whether a file has arrived, but could not be saved.
    pub has_unsaved_files: bool,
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
        .and_then(|spec| spec.table().get(keys::program::FOLDER))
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
    let mut missing = Vec::new();
    last_generations.retain(|_, generation| *generation > view.discarded_generation);
    for (number, (&worker, &last_generation)) in last_generations.iter().enumerate() {
        let is_online = nodes.iter().any(|it| it.worker == worker && it.connected);
        let into = staging.path().join(number.to_string());
        let source = Source {
            client,
            job,
            view: &view,
            worker,
            last_generation,
            program_folder: folder,
        };
        match source
            .fetch(is_online, &into, &mut collected.problems)
            .await
        {
            Ok(Fetched::Offline) => {
                let problem = format!("worker {worker} is offline, so any files on it are missing");
                missing.push((worker, problem));
            }
            Ok(Fetched::NoWorkFolder(summary)) => match check_shared(&summary, worker, folder) {
                Ok(()) => collected.shared_workers.push(worker.to_owned()),
                Err(problem) => missing.push((worker, problem)),
            },
            Ok(Fetched::Files { files, summary }) => directories.push((worker, files, summary)),
            Err(error) => {
                let problem = format!("cannot get the files on worker {worker}: {error}");
                collected.problems.push(problem);
            }
        }
    }
    // A worker that left earlier matters only to a script with private folders. Other jobs have their
    // results in a checkpoint or in the shared folder.
    let is_shared = directories.is_empty() && !collected.shared_workers.is_empty();
    let needs_all = spec.as_ref().is_some_and(JobSpec::is_script) && !is_shared;
    for (worker, problem) in missing {
        let has_files = |it: &v1::StoredOutputs| it.worker == worker && !it.problem.is_empty();
        let is_last = last_ranks.iter().any(|rank| rank.worker == worker);
        if needs_all || is_last || view.outputs.iter().any(has_files) {
            collected.problems.push(problem);
        } else {
            let text = format!("{problem}; it had left the job earlier");
            notice::warn(WarningKind::Service, &text);
        }
    }
    let versions = newest_versions(&directories);
    durable::sync_tree(staging.path()).map_err(failed)?;
    for (name, staged) in merge(&versions).map_err(failed)? {
        match place(staged, destination, &name, may_overwrite) {
            Ok(()) => collected.files.push(name),
            Err(error) => {
                let problem = format!("{}: {error}", destination.join(name).display());
                collected.has_unsaved_files = true;
                collected.problems.push(problem);
            }
        }
    }
    let folders = collected.files.iter().flat_map(|it| it.ancestors().skip(1));
    let folders = BTreeSet::from_iter(folders);
    directories.sort_by_key(|(_, _, summary)| summary.generation);
    for (_, _, summary) in &directories {
        let is_downloaded = |name: &Path| folders.contains(name);
        // The next download has to write there.
        let finished = summary
            .listing
            .finish_folders(destination, 0o700, is_downloaded);
        finished.map_err(failed)?;
    }
    durable::sync_names(destination, &collected.files).map_err(failed)?;
    Ok(collected)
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

/// Describes the problem of an entry that has one.
#[must_use]
pub fn describe_problem(stored: &v1::StoredOutputs) -> String {
    let worker = &stored.worker;
    let problem = &stored.problem;
    format!("not all outputs on {worker} are stored: {problem}")
}
