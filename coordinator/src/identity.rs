//! A coordinator's identity file, stored next to its log: the cluster id, member id and log store
//! id. The file is written once, before the first vote, and never changed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use hex::FromHex;
use muster_coordinator_core::consensus::ReplicaId;
use serde::{Deserialize, Serialize};

use crate::store::RECOVERY_HINT;

/// The file format version that this build reads and writes.
const FORMAT_VERSION: u32 = 1;

pub(crate) const FILE_NAME: &str = "identity.json";

/// A coordinator's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster_id: [u8; 16],
    pub(crate) id: ReplicaId,
    /// The id of the log store that the member was created with.
    pub(crate) store_id: [u8; 16],
    /// The Raft group's founding members and their original addresses. Empty for a member that
    /// joined later.
    pub(crate) initial_members: BTreeMap<ReplicaId, String>,
    /// The address that a joining member was added with; `None` for a founding member.
    pub(crate) address: Option<String>,
}

/// The contents of the identity file.
#[derive(Debug, Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    cluster: String,
    member: u64,
    store: String,
    #[serde(rename = "founders")]
    initial_members: BTreeMap<u64, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    address: Option<String>,
}

/// An error while reading or writing a coordinator's identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A disk operation failed.
    #[error("{}: read or write failed", .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{}: {reason}; {}", .path.display(), RECOVERY_HINT)]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The problem that was found, such as invalid JSON.
        reason: String,
    },
    /// The file was written by a different version of Muster.
    #[error("{}: the file has format {found}, but this build reads format {FORMAT_VERSION}; use the version \
         that wrote it", .path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The format version in the file.
        found: u32,
    },
}

impl Identity {
    /// Reads the identity in a data directory. Returns `None` if no coordinator has used the
    /// directory yet.
    pub(crate) fn read(data: &Path) -> Result<Option<Self>, IdentityError> {
        let path = data.join(FILE_NAME);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(source) if source.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityError::Io { path, source }),
        };
        let damaged = |reason: String| IdentityError::Damaged {
            path: path.clone(),
            reason,
        };
        let value: serde_json::Value =
            serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))?;
        let format = value.get("format").and_then(serde_json::Value::as_u64);
        match format.and_then(|format| u32::try_from(format).ok()) {
            Some(FORMAT_VERSION) => {}
            Some(found) => return Err(IdentityError::Version { path, found }),
            None => return Err(damaged("the format field is missing or invalid".to_owned())),
        }
        let contents: IdentityFile =
            serde_json::from_value(value).map_err(|error| damaged(error.to_string()))?;
        let initial_members = contents.initial_members.into_iter();
        Ok(Some(Self {
            cluster_id: FromHex::from_hex(&contents.cluster)
                .ok()
                .ok_or_else(|| damaged("the cluster field is not a valid id".to_owned()))?,
            id: ReplicaId(contents.member),
            store_id: FromHex::from_hex(&contents.store)
                .ok()
                .ok_or_else(|| damaged("the store field is not a valid id".to_owned()))?,
            initial_members: initial_members
                .map(|(id, address)| (ReplicaId(id), address))
                .collect(),
            address: contents.address,
        }))
    }

    /// Durably writes the identity to a data directory.
    pub(crate) fn write(&self, data: &Path) -> Result<(), IdentityError> {
        let path = data.join(FILE_NAME);
        let initial_members = self.initial_members.iter();
        let contents = IdentityFile {
            format: FORMAT_VERSION,
            cluster: hex::encode(self.cluster_id),
            member: self.id.0,
            store: hex::encode(self.store_id),
            initial_members: initial_members
                .map(|(id, address)| (id.0, address.clone()))
                .collect(),
            address: self.address.clone(),
        };
        let result = serde_json::to_vec_pretty(&contents)
            .map_err(io::Error::other)
            .and_then(|text| write_durably(&path, &text));
        result.map_err(|source| IdentityError::Io { path, source })
    }
}

/// Writes a file atomically: after a crash, it has either its old or its new contents.
pub(crate) fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_parts_durably(path, |file| file.write_all(bytes))
}

/// Like [`write_durably`], but lets `write` stream the contents to the file, so that they need not
/// all be in memory.
pub(crate) fn write_parts_durably<T>(
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<T>,
) -> io::Result<T> {
    let temporary = path.with_extension("tmp");
    let mut file = muster_security::files::private_options()
        .truncate(true)
        .open(&temporary)?;
    let result = write(&mut file)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temporary, path)?;
    if let Some(folder) = path.parent() {
        File::open(folder)?.sync_all()?;
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_and_corrupt_or_newer_file_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Identity::read(folder.path()).unwrap(), None);
        let identity = Identity {
            cluster_id: [0xab; 16],
            id: ReplicaId(2),
            store_id: [3; 16],
            initial_members: BTreeMap::from([(ReplicaId(2), "b:4600".to_owned())]),
            address: Some("c:4600".to_owned()),
        };
        identity.write(folder.path()).unwrap();
        assert_eq!(Identity::read(folder.path()).unwrap(), Some(identity));
        let path = folder.path().join(FILE_NAME);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace("\"format\": 1", "\"format\": 2")).unwrap();
        let error = Identity::read(folder.path()).unwrap_err();
        assert!(error.to_string().contains("format 2"), "{error}");
        fs::write(&path, &text[..text.len() / 2]).unwrap();
        let error = Identity::read(folder.path()).unwrap_err();
        assert!(matches!(error, IdentityError::Damaged { .. }), "{error}");
    }
}
