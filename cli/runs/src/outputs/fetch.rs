//! Downloads and unpacks the outputs of one worker, from the worker itself and from its archives.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_client::Client;
use muster_cluster::state::generation_of_archive;
use muster_program::snapshot::name_some;
use muster_proto::v1;
use muster_rank::{OutputsSummary, ProgramFolder};
use muster_storage::{archive, is_network_file_system};

use super::describe_problem;
use crate::notice::{self, WarningKind};

/// The time between two checks that a worker is still online during a download.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reply of one worker.
pub(super) enum Fetched {
    /// The files that were unpacked and verified.
    Files {
        files: Staged,
        summary: OutputsSummary,
    },
    NoWorkFolder(OutputsSummary),
    /// The worker is offline, and has stored nothing.
    Offline,
}

impl Fetched {
    fn none() -> Self {
        Self::Files {
            files: Staged::new(),
            summary: OutputsSummary::default(),
        }
    }
}

/// The path at which each file was unpacked, by its name.
pub(super) type Staged = BTreeMap<PathBuf, PathBuf>;

/// The outputs of a job on one of its workers.
pub(super) struct Source<'a> {
    pub(super) client: &'a Client,
    pub(super) job: &'a str,
    pub(super) view: &'a v1::JobView,
    pub(super) worker: &'a str,
    /// The last world with a rank on the worker.
    pub(super) last_generation: u64,
    pub(super) program_folder: &'a str,
}

impl Source<'_> {
    /// Unpacks the files from the worker, and adds those that only its stored archives have. The
    /// newest version of a file wins.
    pub(super) async fn fetch(
        &self,
        is_online: bool,
        into: &Path,
        problems: &mut Vec<String>,
    ) -> io::Result<Fetched> {
        let view = self.view;
        let worker = self.worker;
        let entries = view.outputs.iter().rev().filter(|it| it.worker == worker);
        let entries: Vec<&v1::StoredOutputs> = entries.collect();
        // Another worker's archive has the last files of this one.
        let is_superseded =
            entries.first().and_then(|it| it.superseded) >= Some(self.last_generation);
        if is_superseded && entries.iter().all(|it| it.file.is_none()) {
            return Ok(Fetched::none());
        }
        // A suspended script has stored its outputs too.
        let newest = entries.first().and_then(|it| {
            let named = it
                .file
                .as_ref()
                .and_then(|it| generation_of_archive(&it.name));
            named.map(|it| it.0).or(it.superseded).or(it.last_world)
        });
        let has_ended = view.outcome.is_some() && !view.is_storing_outputs;
        let is_current = newest.map_or(has_ended, |it| it >= self.last_generation);
        let is_stored = is_current && entries.first().is_some_and(|it| it.problem.is_empty());
        let mut result = if is_online && !is_superseded {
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
        if is_stored && !is_superseded && entries[0].file.is_none() && live_id.is_none() {
            result = Ok(Fetched::none());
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
                    if age > 0 && !is_superseded || !is_current {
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
        let worker = self.worker;
        let scratch = into.parent().unwrap_or(into);
        let mut file =
            if let Some((stored, head)) = stored.and_then(|it| Some((it, it.file.as_ref()?))) {
                let file = self.download(stored, head, scratch).await?;
                muster_rank::verify_outputs(&file, head)?;
                file
            } else {
                let mut file = tempfile::tempfile_in(scratch)?;
                let downloaded = self.client.download_outputs(self.job, worker, &mut file);
                downloaded.await.map_err(io::Error::other)?;
                file
            };
        let summary = OutputsSummary::split_from(&mut file)?;
        if let Some(error) = summary.error {
            return Err(io::Error::other(error));
        }
        if summary.folder.is_none() {
            return Ok(Fetched::NoWorkFolder(summary));
        }
        unpack(file, &summary, worker, into, problems)?;
        if let Some(stored) = stored {
            for part in summary.listing.parts(&stored.parts)? {
                part.unpack(self.download(stored, part.file, scratch).await?, into)?;
            }
        }
        summary.listing.apply(into)?;
        let entries = archive::list(into, |_| false)?.into_iter();
        let names = entries.filter_map(|(name, it)| (!it.is_dir()).then_some(name));
        let names = names.filter(|name| !summary.unread.contains_key(&*name.to_string_lossy()));
        let files = names.map(|name| (name.clone(), into.join(name))).collect();
        Ok(Fetched::Files { files, summary })
    }

    /// Downloads one of an entry's files to a temporary file in `scratch`.
    async fn download(
        &self,
        stored: &v1::StoredOutputs,
        archive: &v1::FileRef,
        scratch: &Path,
    ) -> io::Result<File> {
        let mut file = tempfile::tempfile_in(scratch)?;
        if archive.holders.is_empty() {
            muster_storage::open(&stored.folder)?.get(&archive.name, &mut file)?;
        } else {
            let downloaded =
                (self.client).download_checkpoint_file(self.job, &archive.name, &mut file);
            downloaded.await.map_err(io::Error::other)?;
        }
        file.rewind().map(|()| file)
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

/// Unpacks the files that are not in parts. Adds a message to `problems` for each file that the worker could not
/// read.
fn unpack(
    file: File,
    summary: &OutputsSummary,
    worker: &str,
    into: &Path,
    problems: &mut Vec<String>,
) -> io::Result<()> {
    let folder = summary.folder.as_deref().unwrap_or_default();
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
    Ok(())
}

/// Checks that a worker without a working directory has the same `folder` as this machine, so that
/// there is nothing to download. Otherwise returns what is known about the job's files.
pub(super) fn check_shared(
    summary: &OutputsSummary,
    worker: &str,
    folder: &str,
) -> Result<(), String> {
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
