//! Takes the snapshot of a program's folder and uploads it, so that every rank runs the code as it
//! was at submission.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_client::Client;
use muster_cluster::job::{JobSpec, keys};
use muster_cluster::partition::format_bytes;
use muster_cluster::text::format_count;
use muster_program::snapshot::{
    ARCHIVE_INPUT, FRESH_INPUT, FileKind, INDEX_INPUT, Index, ORIGIN_INPUT, Origin, name_some,
};
use muster_proto::convert;
use muster_storage::archive::{self, Selection};

use super::{JobRequest, credentials};
use crate::failure::Failure;
use crate::notice::{self, WarningKind};

/// The size above which a structured text file counts as data, and is not hashed.
const MAX_CONFIG_BYTES: u64 = 100_000;

/// The options for sending a program's folder to other machines.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotOptions {
    /// The size limit in bytes. A larger folder must already exist on each machine.
    max_snapshot: u64,
    /// Whether the snapshot has no files. It still identifies the folder to a machine that has it.
    is_empty: bool,
    /// Whether the files go to the `--hosts` of a local run, rather than to a cluster.
    is_for_hosts: bool,
}

impl SnapshotOptions {
    #[must_use]
    pub fn with_limit(max_bytes: u64) -> Self {
        Self {
            max_snapshot: max_bytes,
            is_empty: false,
            is_for_hosts: false,
        }
    }

    #[must_use]
    pub fn for_hosts(self) -> Self {
        Self {
            is_for_hosts: true,
            ..self
        }
    }

    #[must_use]
    pub fn has_files(self) -> bool {
        !self.is_empty
    }

    #[must_use]
    pub fn without_files(self) -> Self {
        Self {
            is_empty: true,
            ..self
        }
    }

    /// Returns the options for a job without a job file. Such a job may be started anywhere, and
    /// must not upload a home directory with its credentials.
    #[must_use]
    pub fn for_current_directory(self) -> Self {
        let home = env::home_dir().and_then(|home| home.canonicalize().ok());
        let home = home.unwrap_or_else(|| PathBuf::from("/"));
        if !env::current_dir().is_ok_and(|folder| home.starts_with(folder)) {
            return self;
        }
        notice::note(
            "no files are sent from your home directory or a directory above it; to send a \
             project, run this command in its folder",
        );
        self.without_files()
    }
}

/// The digests of uploaded files, by job key.
type Inputs = BTreeMap<String, String>;

/// Returns the snapshots that this command has taken, by folder. The jobs of a sweep share one,
/// even if the first of them already writes to the folder.
fn taken() -> MutexGuard<'static, BTreeMap<String, Inputs>> {
    static TAKEN: Mutex<BTreeMap<String, Inputs>> = Mutex::new(BTreeMap::new());
    TAKEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Uploads the snapshot of a job's program, and returns the job's inputs for it. There are none if
/// the request asks for no snapshot, or none can be taken.
pub(crate) async fn upload(client: &Client, request: &JobRequest) -> Result<Inputs, Failure> {
    let spec = &request.job.spec;
    let Some((options, folder)) = request
        .snapshot
        .zip(spec.table().get(keys::program::FOLDER))
    else {
        return Ok(Inputs::new());
    };
    let known = taken().get(folder).cloned();
    if let Some(inputs) = known {
        return Ok(inputs);
    }
    let inputs = take(client, request, options, folder).await?;
    taken().insert(folder.to_owned(), inputs.clone());
    Ok(inputs)
}

async fn take(
    client: &Client,
    request: &JobRequest,
    options: SnapshotOptions,
    folder: &str,
) -> Result<Inputs, Failure> {
    let unsent = |reason: &str| {
        notice::warn(
            WarningKind::Unknowable,
            &format!(
                "the program's folder {folder} is not sent, so every machine must have it: \
             {reason}"
            ),
        );
    };
    let root = Path::new(folder);
    let selection = if options.is_empty {
        Ok(Selection::default())
    } else {
        archive::select(root, &own_paths(request), options.max_snapshot)
    };
    let mut selection = match selection {
        Ok(selection) => selection,
        Err(error) => {
            unsent(&error.to_string());
            return Ok(Inputs::new());
        }
    };
    if selection.bytes <= options.max_snapshot {
        let option = if options.is_for_hosts {
            Some("--export")
        } else {
            client.connector().is_secure().then_some("--secret")
        };
        credentials::refuse(root, &selection, option)?;
    }
    let failed = |error| Failure::bad_input(format!("cannot take a snapshot of {folder}: {error}"));
    let origin = write_origin(root, &selection).map_err(failed)?;
    let origin = client.upload(origin.path()).await?.digest;
    let mut inputs = Inputs::from([(ORIGIN_INPUT.to_owned(), origin)]);
    let file = tempfile::NamedTempFile::new().map_err(failed)?;
    if selection.bytes > options.max_snapshot {
        let reason = describe_excess(&selection, options.max_snapshot);
        unsent(&reason);
        write_index(root, &selection, reason, file.as_file()).map_err(failed)?;
        let upload = client.upload(file.path()).await?;
        inputs.insert(INDEX_INPUT.to_owned(), upload.digest);
        return Ok(inputs);
    }
    write_archive(root, &mut selection, file.as_file()).map_err(failed)?;
    warn_of_omissions(&request.job.spec, root, &selection);
    let upload = client.upload(file.path()).await?;
    let count = format_count(selection.files.len() as u64, "file");
    let size = format_bytes(upload.bytes);
    let id = &upload.digest[..12];
    if !options.is_empty {
        notice::status(&if upload.was_sent {
            format!("sent snapshot {id} of {folder}: {count}, {size}")
        } else {
            format!("sent nothing: the cluster has snapshot {id} of {folder} ({count})")
        });
    }
    inputs.insert(ARCHIVE_INPUT.to_owned(), upload.digest);
    if request.is_fresh {
        let id: [u8; 16] = muster_security::random()?;
        std::fs::write(file.path(), id).map_err(failed)?;
        let upload = client.upload(file.path()).await?;
        inputs.insert(FRESH_INPUT.to_owned(), upload.digest);
    }
    Ok(inputs)
}

/// Returns a file with the identity of the folder.
fn write_origin(root: &Path, selection: &Selection) -> io::Result<tempfile::NamedTempFile> {
    let origin = Origin::of(root, selection.files.iter().map(|(name, _)| name.as_path()))?;
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(&serde_json::to_vec(&origin)?)?;
    Ok(file)
}

/// Whether a job that is already running has another snapshot than the one in `inputs`.
pub async fn is_outdated(client: &Client, job: &str, inputs: &BTreeMap<String, String>) -> bool {
    let running = client.ledger(job).await.ok();
    let running = running.and_then(|ledger| convert::job_from_proto(ledger.job_spec?).ok());
    let Some(running) = running else { return false };
    let differs = |key: &str| {
        let digest = inputs.get(key);
        digest.is_some_and(|digest| running.input(key) != Some(digest.as_str()))
    };
    differs(ARCHIVE_INPUT) || differs(INDEX_INPUT)
}

/// Returns Muster's own files and folders, which may lie inside the program's folder. The job file
/// is among them: it is submitted separately, and its variables may be secret.
pub(super) fn own_paths(request: &JobRequest) -> Vec<PathBuf> {
    let variable = |name| env::var_os(name).map(PathBuf::from);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let paths = [
        Some(request.claim.path()),
        request.job.spec.checkpoint.folder.clone(),
        muster_client::state_folder().ok().flatten(),
        muster_security::logins::folder().ok(),
        variable(muster_security::logins::LOGIN_ENV_VAR),
        variable("MUSTER_CACHE"),
        cache.map(|cache| cache.join("muster")),
    ];
    paths.into_iter().flatten().collect()
}

/// Explains that a folder is over the limit, with its largest files and directories.
fn describe_excess(selection: &Selection, max_bytes: u64) -> String {
    let largest = |mut sizes: Vec<(String, u64)>| {
        sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let first = sizes.iter().take(5);
        let first = first.map(|(name, bytes)| format!("{name} ({})", format_bytes(*bytes)));
        first.collect::<Vec<_>>().join(", ")
    };
    let mut files = Vec::new();
    let mut folders = BTreeMap::<String, u64>::new();
    for (name, bytes) in &selection.files {
        let name = name.display().to_string();
        if let Some((top, _)) = name.split_once('/') {
            let total = folders.entry(format!("{top}/")).or_default();
            *total = total.saturating_add(*bytes);
        }
        files.push((name, *bytes));
    }
    let folders = if folders.is_empty() {
        String::new()
    } else {
        format!(
            "; largest folders: {}",
            largest(folders.into_iter().collect())
        )
    };
    format!(
        "it has {}{}, and the limit is {}; largest files: {}{folders}. List what the program does \
         not need in .musterignore, or raise --max-snapshot",
        if selection.is_partial {
            "at least "
        } else {
            ""
        },
        format_bytes(selection.bytes),
        format_bytes(max_bytes),
        largest(files),
    )
}

/// Writes the archive of the selected files. An editor or a running job may have deleted some of
/// them since the selection, and those count as skipped.
fn write_archive(root: &Path, selection: &mut Selection, out: &std::fs::File) -> io::Result<()> {
    let mut names = selection.folders.clone();
    names.extend(selection.files.iter().map(|(name, _)| name.clone()));
    let deleted = archive::pack_existing(root, &names, BufWriter::new(out))?;
    let deleted = BTreeSet::from_iter(deleted);
    selection.files.retain(|(name, _)| !deleted.contains(name));
    for name in deleted {
        let reason = "it was deleted during the submission".to_owned();
        selection.skipped.push((name, reason));
    }
    Ok(())
}

/// Writes the hashes of a folder's source files.
fn write_index(
    root: &Path,
    selection: &Selection,
    reason: String,
    out: &std::fs::File,
) -> io::Result<()> {
    let sources = selection.files.iter().filter(|(name, bytes)| {
        let kind = FileKind::of(&name.to_string_lossy());
        // A data set may have a JSON file for each sample.
        let is_setting = *bytes <= MAX_CONFIG_BYTES && name.extension() != Some("json".as_ref());
        kind.is_code() || kind == FileKind::Config && is_setting
    });
    let mut index = Index {
        over_limit: Some(reason),
        ..Index::default()
    };
    for (name, _) in sources {
        match Index::of(root, [name.as_path()]) {
            Ok(hashed) => index.files.extend(hashed.files),
            // An editor or a running job has deleted it since the selection.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    let mut out = BufWriter::new(out);
    serde_json::to_writer(&mut out, &index)?;
    out.flush()
}

/// Names the files that the program may need, but that are not in its snapshot.
fn warn_of_omissions(spec: &JobSpec, root: &Path, selection: &Selection) {
    let skipped = selection.skipped.iter();
    let skipped = skipped.map(|(name, reason)| format!("{} ({reason})", name.display()));
    let mut omitted: Vec<String> = skipped.collect();
    for word in spec
        .table()
        .strings(keys::program::COMMAND)
        .unwrap_or_default()
    {
        let path = root.join(&word);
        let is_named = |name: &PathBuf| root.join(name) == path;
        if path.is_file()
            && path.starts_with(root)
            && !selection.files.iter().any(|(name, _)| is_named(name))
            && !selection.skipped.iter().any(|(name, _)| is_named(name))
        {
            omitted.push(format!("{word} (it is ignored, or outside the folder)"));
        }
    }
    if !omitted.is_empty() {
        notice::warn(
            WarningKind::Unknowable,
            &format!("not sent: {}", name_some(&omitted)),
        );
    }
}
