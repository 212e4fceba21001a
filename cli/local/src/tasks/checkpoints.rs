//! Serves the checkpoint directory of a multi-machine run. The directory belongs to task 0 (the
//! `muster` process that drives the run), and the other tasks may be on another file system.

use std::net::IpAddr;
use std::path::Path;

use muster_rank::CheckpointServer;
use muster_runs::failure::Failure;
use tempfile::NamedTempFile;

use super::connection::CheckpointAccess;
use crate::identity::secret;

/// A checkpoint directory that is being served. Dropping this value stops the server.
pub(crate) enum ServedCheckpoints {
    Folder {
        /// A marker file in the directory. A task that can see this file shares the file system,
        /// and does not need the server.
        probe: NamedTempFile,
        server: CheckpointServer,
    },
    /// Every task reaches a bucket on its own.
    Bucket,
}

impl ServedCheckpoints {
    /// Serves `folder` at an address of `host`.
    pub(crate) fn new(host: IpAddr, folder: &Path) -> Result<Self, Failure> {
        if muster_cluster::job::is_url(&folder.to_string_lossy()) {
            return Ok(Self::Bucket);
        }
        let probe = std::fs::create_dir_all(folder)
            .and_then(|()| NamedTempFile::with_prefix_in(".probe-", folder))
            .map_err(|error| Failure::failed(format!("{}: {error}", folder.display())))?;
        let server = CheckpointServer::start(host, folder, &secret()?)?;
        Ok(Self::Folder { probe, server })
    }

    pub(crate) fn access(&self) -> CheckpointAccess {
        let (probe, server) = match self {
            Self::Folder { probe, server } => (probe.path(), server.access()),
            // Every task can see this marker.
            Self::Bucket => (Path::new("/"), ""),
        };
        CheckpointAccess {
            probe: probe.to_owned(),
            server: server.to_owned(),
        }
    }
}
