//! The names of the folders and files in a file store.

use std::fmt::Display;

use muster_proto::v1::FileKey;

const JOB_PREFIX: &str = "job-";
const INPUTS_PREFIX: &str = "inputs-";
const RECORD_EXTENSION: &str = "pb";

/// The number of hex digits of its hash that a checkpoint file's name contains.
const SHORT_HASH_LEN: usize = 16;

/// Returns the key of a file.
#[must_use]
pub fn key(folder: &str, name: &str) -> FileKey {
    FileKey {
        folder: folder.to_owned(),
        name: name.to_owned(),
    }
}

/// Returns the folder with a job's checkpoint files. Like the name of the job's checkpoint folder,
/// it ends with `folder_id`.
#[must_use]
pub fn job_folder(job: &str, folder_id: impl Display) -> String {
    format!("{JOB_PREFIX}{job}-{folder_id}")
}

/// Returns the folder with the files of a manifest whose checkpoint folder is `path`. It is not the
/// job's current folder if the checkpoint was imported, or the job has started over.
#[must_use]
pub fn manifest_folder(path: &str) -> String {
    format!(
        "{JOB_PREFIX}{}",
        path.rsplit('/').next().unwrap_or_default()
    )
}

/// Returns the name of the record with this content, given the start of that name.
#[must_use]
pub fn record(start: impl Display, content: &[u8]) -> String {
    let hex = blake3::hash(content).to_hex();
    format!("{start}-{}.{RECORD_EXTENSION}", &hex[..SHORT_HASH_LEN])
}

/// Returns the name of the job whose checkpoint files a folder has, on any cluster.
#[must_use]
pub fn job_of(folder: &str) -> Option<&str> {
    let (job, _folder_id) = folder.strip_prefix(JOB_PREFIX)?.rsplit_once('-')?;
    Some(job)
}

/// Returns the folder of a user's inputs. All inputs of an open cluster belong to the user `""`.
#[must_use]
pub fn inputs_folder(user: &str) -> String {
    format!("{INPUTS_PREFIX}{}", blake3::hash(user.as_bytes()).to_hex())
}

/// Whether a folder has inputs.
#[must_use]
pub fn is_inputs_folder(folder: &str) -> bool {
    folder.starts_with(INPUTS_PREFIX)
}

/// Whether a file with this hash may be stored under `key`.
pub(crate) fn matches(key: &FileKey, hash: &blake3::Hash) -> bool {
    let hex = hash.to_hex();
    if is_inputs_folder(&key.folder) {
        return key.name == hex.as_str();
    }
    let short_hash = &hex[..SHORT_HASH_LEN];
    let mut extensions = ["safetensors", "tar", RECORD_EXTENSION].into_iter();
    extensions.any(|extension| key.name.ends_with(&format!("-{short_hash}.{extension}")))
}

/// Whether `name` is one plain component of a path.
pub(crate) fn is_valid(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    (1..=200).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}
