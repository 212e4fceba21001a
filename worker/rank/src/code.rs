//! Gives a rank's program the code that was submitted with its job.
//!
//! The snapshot is unpacked into the cache once per machine. If the machine has the submitter's
//! folder, the program runs there (see `muster_program::snapshot`). Otherwise it runs in a working
//! directory of its own, from which `muster download` collects its outputs.

mod destination;
mod earlier_outputs;
mod job_files;
mod listing;
mod outputs;
mod parts;
mod private_folder;
mod stored_outputs;
mod unpack;
mod work_folder;

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Seek as _};
use std::path::{Path, PathBuf};

use muster_cluster::job::JobSpec;
use muster_program::jobs::ProgramSpec;
use muster_program::launch::plan::SnapshotPlan;
use muster_program::node::Node;
use muster_program::snapshot::{
    self, ARCHIVE_INPUT, FILES_DIR, FRESH_INPUT, FileKind, INDEX_INPUT, Index, ORIGIN_INPUT,
    Origin, SharedSnapshot, name_some,
};
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_storage::cache::{Cache, Entry};
use muster_storage::{archive, is_network_file_system};
use muster_trainer::log_warning;

use crate::shared::Shared;
pub use job_files::handle_job_files;
pub use listing::{Listing, hash_entry};
pub use outputs::{OutputsSummary, ProgramFolder, write_outputs};
pub(crate) use private_folder::PrivateFolder;
pub use stored_outputs::OutputsRequest;
pub use unpack::{Part, verify_outputs};
use work_folder::{CACHE_KIND, WorkFolder, cache_key};

/// The submitted files of a program.
pub(crate) struct Code {
    /// The directory that has them. It is the program's own folder if they were not sent.
    pub(crate) source_dir: PathBuf,
    /// The folder in which the program runs, if only this machine has it.
    pub(crate) private_folder: Option<PrivateFolder>,
    _entry: Option<Entry>,
}

/// The folder in which a program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    SubmittedFolder,
    /// The machine's own copy of a folder that was too large to be sent.
    ProjectCopy,
    WorkFolder,
}

/// Fetches a job's snapshot, if it has one, and changes `program` so that it runs that code.
pub(crate) fn prepare(
    shared: &Shared,
    assignment: &v1::Assignment,
    spec: &JobSpec,
    program: &mut ProgramSpec,
) -> Result<Code, RankError> {
    let folder = program.folder.clone();
    let (digest, is_archive) = match (spec.input(ARCHIVE_INPUT), spec.input(INDEX_INPUT)) {
        (Some(digest), _) => (digest, true),
        (None, Some(digest)) => (digest, false),
        (None, None) => {
            return Ok(Code {
                source_dir: folder,
                private_folder: None,
                _entry: None,
            });
        }
    };
    let (entry, index) = fetch(shared, digest, is_archive)?;
    let root = entry.path().to_owned();
    let shown = folder.display();
    let source_dir = if is_archive {
        root.join(FILES_DIR)
    } else {
        folder.clone()
    };
    let (place, finding) = examine(shared, spec, &index, &folder)?;
    // The name of the checkpoint folder ends with the job's folder id.
    let folder_id = assignment
        .checkpoint_folder
        .rsplit('-')
        .next()
        .unwrap_or_default();
    let locate = || WorkFolder::locate(&assignment.job, folder_id);
    let is_launched = Node::from_env().is_ok_and(|node| node.is_some());
    let mut private_folder = None;
    if place != Place::WorkFolder {
        tracing::info!("running in {shown}: {finding}");
        if place == Place::ProjectCopy && !is_launched && !is_network_file_system(&folder) {
            let work = locate().and_then(|work| work.use_project_copy(&folder).map(|()| work));
            let work = work.map_err(|error| work_folder_error(&error))?;
            private_folder = Some(PrivateFolder {
                work,
                root: folder.clone(),
                index: index.clone(),
                folder_id: Some(folder_id.to_owned()),
            });
        }
        let snapshot = SharedSnapshot {
            root,
            folder,
            index,
        };
        let mut plan = snapshot.plan(&program.command);
        // Without a record, an edit may be the work of an earlier world. It may also be that of a
        // job that this one has waited for.
        let knows_writes =
            program.plan.record.usable_folder().is_some() || assignment.generation == 1;
        if knows_writes && spec.queue.after.is_empty() {
            plan.config_files = snapshot
                .config_files()
                .into_iter()
                .map(str::to_owned)
                .collect();
            plan.config_files
                .retain(|name| !plan.pinned_files.contains(name));
        }
        check_edits(&snapshot, &plan, &program.command).map_err(RankError::HostUnusable)?;
        program.plan.snapshot = Some(plan);
    } else if let Some(reason) = &index.over_limit {
        return Err(RankError::HostUnusable(format!(
            "this machine does not have the program's folder {shown} ({finding}), which was not \
             sent: {reason}"
        )));
    } else {
        let fresh_id = spec.input(FRESH_INPUT).filter(|_| is_launched);
        let work =
            locate().and_then(|work| work.fill(&source_dir, &index, fresh_id).map(|()| work));
        let work_folder = work.map_err(|error| work_folder_error(&error))?;
        let work = work_folder.files();
        private_folder = Some(PrivateFolder {
            work: work_folder,
            root: work.clone(),
            index,
            folder_id: (!is_launched).then(|| folder_id.to_owned()),
        });
        tracing::info!(
            "using the submitted copy of {shown}, because {finding}; running in {}",
            work.display()
        );
        // The files here have other times than the submitter's, with which they would be compared.
        program.plan.record.folders.clear();
        move_to(program, work);
    }
    Ok(Code {
        source_dir,
        private_folder,
        _entry: Some(entry),
    })
}

/// Returns the place in which the program runs, and the reason.
fn examine(
    shared: &Shared,
    spec: &JobSpec,
    index: &Index,
    folder: &Path,
) -> Result<(Place, &'static str), RankError> {
    if !index.describes(folder) {
        return Ok((
            Place::WorkFolder,
            "no folder at that path has the same files",
        ));
    }
    let origin = spec
        .input(ORIGIN_INPUT)
        .map(|digest| -> io::Result<Origin> {
            let mut file = Cache::for_user()?.temporary_file()?;
            shared.files.fetch_input(digest, &mut file)?;
            file.rewind()?;
            Ok(serde_json::from_reader(BufReader::new(file))?)
        });
    let origin = origin.transpose().map_err(|error| fetch_error(&error))?;
    let origin = origin.as_ref();
    let is_on_network = is_network_file_system(folder);
    Ok(
        if origin.is_some_and(|origin| origin.is(folder, is_on_network)) {
            (Place::SubmittedFolder, "it is the submitter's folder")
        } else if index.over_limit.is_none() {
            (
                Place::WorkFolder,
                "the folder at that path is a separate copy",
            )
        } else if snapshot::is_trusted(folder, origin) {
            (
                Place::ProjectCopy,
                "it is a copy of the submitter's folder, which was too large to be sent",
            )
        } else {
            (
                Place::WorkFolder,
                "another user controls the folder at that path",
            )
        },
    )
}

/// Returns the cache entry of an archive or an index.
fn fetch(shared: &Shared, digest: &str, is_archive: bool) -> Result<(Entry, Index), RankError> {
    let fetch = || {
        let cache = Cache::for_user()?;
        let key = cache_key(digest, is_archive);
        let entry = cache.entry_with_retry(CACHE_KIND, &key, |root| {
            let mut file = cache.temporary_file()?;
            shared.files.fetch_input(digest, &mut file)?;
            file.rewind()?;
            snapshot::install(root, &unpack(file, root, is_archive)?)
        })?;
        let index = snapshot::read_index(entry.path())?;
        Ok((entry, index))
    };
    fetch().map_err(|error: io::Error| fetch_error(&error))
}

fn fetch_error(error: &io::Error) -> RankError {
    transfer_error("cannot get the submitted code", error)
}

fn transfer_error(problem: &str, error: &io::Error) -> RankError {
    let message = format!("{problem}: {error}");
    match error.kind() {
        ErrorKind::StorageFull => RankError::DiskFull(message),
        ErrorKind::InvalidData | ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            RankError::HostUnusable(message)
        }
        _ => RankError::Fault(message),
    }
}

fn work_folder_error(error: &io::Error) -> RankError {
    let message = format!("cannot create the job's working directory: {error}");
    if error.kind() == ErrorKind::StorageFull {
        return RankError::DiskFull(message);
    }
    RankError::HostUnusable(format!(
        "{message}; set MUSTER_WORK to a writable folder for this worker"
    ))
}

fn unpack(file: File, root: &Path, is_archive: bool) -> io::Result<Index> {
    let file = BufReader::new(file);
    if !is_archive {
        return Ok(serde_json::from_reader(file)?);
    }
    let files = root.join(FILES_DIR);
    archive::unpack(file, &files)?;
    let entries = archive::list(&files, |_| false)?;
    let names = entries.iter().filter(|(_, metadata)| metadata.is_file());
    Index::of(&files, names.map(|(name, _)| name.as_path()))
}

/// Logs how the folder differs from its snapshot. Returns an error if edited code would run.
fn check_edits(
    snapshot: &SharedSnapshot,
    plan: &SnapshotPlan,
    command: &[String],
) -> Result<(), String> {
    let code = snapshot.edited(&FileKind::CODE);
    let folder = snapshot.folder.display();
    snapshot.command(command)?;
    if !code.is_empty() {
        let names = name_some(&code);
        let effect = match snapshot.index.over_limit {
            Some(_) => "the program fails if it imports an edited file",
            None => "running the submitted code",
        };
        log_warning!(
            Unknowable,
            "{names} in {folder} changed after submission; {effect}"
        );
    }
    let pinned = snapshot.named_small_files(command);
    let mut edited = pinned.clone();
    edited.retain(|name| snapshot.is_edited(name));
    if !edited.is_empty() {
        let names = name_some(&edited);
        let effect = match snapshot.index.over_limit {
            Some(_) => "Python refuses to read it",
            None => "Python reads the submitted version",
        };
        log_warning!(
            Unknowable,
            "{names} in {folder} changed after submission; unless the job has written the file, \
             {effect}, but shell commands and native code see the change"
        );
    }
    let mut others = snapshot.edited(&[FileKind::Config]);
    let data = snapshot.index.files.keys().map(String::as_str);
    let data = data.filter(|name| FileKind::of(name) == FileKind::Other);
    others.extend(data.filter(|name| !snapshot.folder.join(name).exists()));
    others.retain(|name| !pinned.contains(name) && !plan.config_files.iter().any(|it| it == name));
    if !others.is_empty() {
        log_warning!(
            Unknowable,
            "{} in {folder} changed after submission; the program sees the change, unless the job \
             has already started with another version",
            name_some(&others)
        );
    }
    Ok(())
}

/// Makes `work` the program's folder, also in the absolute paths among its arguments and variables.
pub(crate) fn move_to(program: &mut ProgramSpec, work: PathBuf) {
    let folder: PathBuf = program.folder.components().collect();
    let move_path = |part: &str| {
        let text = part.trim_end_matches(['=', ':']);
        let Ok(name) = Path::new(text).strip_prefix(&folder) else {
            return part.to_owned();
        };
        // The machine may have what was not sent, such as an environment or a data set.
        let is_local = !work.join(name).exists() && Path::new(text).exists();
        if is_local || folder.parent().is_none() {
            return part.to_owned();
        }
        // Keep a trailing slash, to which the program may append a name.
        let rest = text.strip_prefix(&*folder.to_string_lossy());
        let rest = rest.map_or_else(|| format!("/{}", name.display()), str::to_owned);
        format!("{}{rest}{}", work.display(), &part[text.len()..])
    };
    let values = program.variables.iter_mut().map(|(_, value)| value);
    for word in program.command.iter_mut().chain(values) {
        *word = word.split_inclusive(['=', ':']).map(move_path).collect();
    }
    program.folder = work;
}
