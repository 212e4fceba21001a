//! Errors from opening or writing the log store.

use std::io;
use std::path::PathBuf;

/// The hint shown in errors when a store is lost. Restoring an old copy is unsafe, because that
/// copy is missing later votes.
pub(crate) const RECOVERY_HINT: &str = "replace this member (`muster coordinator remove`, then `add` with a new id and a new \
     directory), or restore from a backup if there is no other member";

/// An error while opening or writing the log store. Every variant names the store's directory.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store is already open, in this process or another.
    #[error("{}: in use by another coordinator; stop it, or give this coordinator its own directory", .folder.display())]
    InUse { folder: PathBuf },
    /// The store was written by a different version of Muster.
    #[error("{}: the store has format {found}, but this build reads format {expected}; use the \
         version that wrote it", .folder.display())]
    Version {
        folder: PathBuf,
        /// The store's format version.
        found: u32,
        /// The format version of this build.
        expected: u32,
    },
    /// A stored value is corrupt.
    #[error("{}: {item} is damaged: {reason}; {}", .folder.display(), RECOVERY_HINT)]
    Damaged {
        folder: PathBuf,
        /// The name of the corrupt value. Entries are named by their index.
        item: String,
        /// The problem that was found, such as a checksum mismatch.
        reason: String,
    },
    /// The entries in a batch are not consecutive, or do not continue the log.
    #[error("{}: expected entry {expected} but got entry {found}; nothing was written", .folder.display())]
    Gap {
        folder: PathBuf,
        expected: u64,
        /// The index that was given.
        found: u64,
    },
    /// The disk or the file system failed.
    #[error("{}: cannot read or write the store; check that its disk has free space and is \
         writable, then restart", .folder.display())]
    Io {
        folder: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The engine returned an error, usually because of corrupt files.
    #[error("{}: the store's files are damaged or in an unknown format; {}", .folder.display(), RECOVERY_HINT)]
    Engine {
        folder: PathBuf,
        #[source]
        source: raft_engine::Error,
    },
    /// The engine panicked.
    #[error("{}: cannot read or write the store ({text}); if its disk is healthy and has free space, {}", .folder.display(), RECOVERY_HINT)]
    Panicked {
        folder: PathBuf,
        /// The panic message.
        text: String,
    },
}
