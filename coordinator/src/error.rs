//! The coordinator's error type.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::bootstrap::BootstrapError;
use crate::driver::DriverError;
use crate::event_files::EventFilesError;
use crate::snapshots::SnapshotError;
use crate::store::{RECOVERY_HINT, StoreError};

/// An error that prevents a coordinator from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The coordinator cannot listen on the address.
    #[error(
        "cannot listen on {address}: {source}; is another coordinator running there? Choose another address with --listen, or with --port of `muster up`"
    )]
    Listen {
        /// The requested address.
        address: SocketAddr,
        source: io::Error,
    },
    /// The log cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The events cannot be read.
    #[error(transparent)]
    EventFiles(#[from] EventFilesError),
    /// A snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The options do not match the Raft group or the data directory.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The keys cannot be read, created or fetched.
    #[error(transparent)]
    Security(#[from] muster_security::Error),
    /// The log is inconsistent.
    #[error("{}: {reason}; {}", .folder.display(), RECOVERY_HINT)]
    Recover {
        /// The log store's directory.
        folder: PathBuf,
        /// The inconsistency that was found.
        reason: String,
    },
    /// The gRPC reflection service cannot be built.
    #[error("the protobuf descriptors for gRPC reflection are invalid: {0}")]
    Reflection(String),
    /// The driver stopped with an error.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The gRPC server failed.
    #[error("the server failed")]
    Server(#[from] tonic::transport::Error),
    /// An operating system call failed.
    #[error("{}: cannot access this path", .path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        source: io::Error,
    },
}
