//! A rank's access to its checkpoints through a server on another machine.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use muster_cluster::ids::Step;
use muster_collective::tcp::Credentials;
use muster_collective::tcp::channel::{Channel, Writer};
use muster_collective::tcp::seal::BODY_BYTES;
use muster_proto::{frame, v1};
use muster_rank_engine::RankError;
use muster_trainer::checkpoint::{self, Bytes, CheckpointError, File, FileKind, FileRef};

use super::{
    CHECKPOINT_SERVER_ENV_VAR, CONNECT_TIMEOUT, CORRUPT, DESCRIBE, DISK_FULL, IO_TIMEOUT, OK,
    PROTOCOL, READ, REMOVE_RETIRED, WRITE, credentials,
};

/// The address and token of a server.
#[derive(Debug)]
pub(crate) struct Client {
    address: SocketAddr,
    credentials: Credentials,
}

fn manifest_in(folder: &Path, step: u64) -> v1::Manifest {
    v1::Manifest {
        folder: folder.display().to_string(),
        step,
        ..v1::Manifest::default()
    }
}

impl Client {
    /// Returns the server that this process must use for `folder`, if any.
    pub(crate) fn for_folder(folder: &Path) -> Option<Self> {
        Self::parse(&std::env::var(CHECKPOINT_SERVER_ENV_VAR).ok()?, folder)
    }

    pub(super) fn parse(access: &str, folder: &Path) -> Option<Self> {
        let (address, rest) = access.split_once(' ')?;
        let (token, root) = rest.split_once(' ')?;
        Some(Self {
            address: address.parse().ok().filter(|_| folder.starts_with(root))?,
            credentials: credentials(token),
        })
    }

    /// Writes a file durably, like [`checkpoint::publish`].
    pub(crate) fn write(
        &self,
        folder: &Path,
        step: Step,
        content: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        let written = checkpoint::file_ref(step, content, file);
        let response = self.call(WRITE, &manifest_in(folder, step.0), |stream| {
            stream.write_all(&frame::encode(&v1::FileRef::from(&written)))?;
            stream.write_all(&file.to_vec())
        });
        response.map_err(|source| CheckpointError::Io {
            action: "write, on the first node,",
            path: folder.join(&written.name),
            source,
        })?;
        Ok(written)
    }

    /// Reads and verifies a file of a checkpoint.
    pub(crate) fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        let response = self.call(READ, source, |stream| {
            stream.write_all(&frame::encode(&v1::FileRef::from(file)))
        });
        match response {
            Ok(bytes) if blake3::hash(&bytes).to_hex().as_str() == file.hash => Ok(bytes.into()),
            Ok(_) => Err(RankError::Fault(format!(
                "{} was damaged in transit",
                file.name
            ))),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(RankError::Damaged {
                history: source.history,
                step: source.step,
                reason: error.to_string(),
            }),
            Err(error) => Err(RankError::Fault(format!(
                "cannot read the checkpoint of step {} from the first node: {error}",
                source.step
            ))),
        }
    }

    /// Writes a committed checkpoint's description, if `committed` has one.
    pub(crate) fn describe(&self, committed: &v1::CheckpointCommitted, folder: &Path) {
        if committed.metadata.is_some() {
            self.notify(DESCRIBE, committed, folder);
        }
    }

    /// Removes the files of checkpoints that are not retained.
    pub(crate) fn remove_retired(&self, committed: &v1::CheckpointCommitted, folder: &Path) {
        self.notify(REMOVE_RETIRED, committed, folder);
    }

    fn notify(&self, operation: u8, committed: &v1::CheckpointCommitted, folder: &Path) {
        let manifest = manifest_in(folder, 0);
        if let Err(error) = self.call(operation, &manifest, |stream| {
            stream.write_all(&frame::encode(committed))
        }) {
            tracing::warn!(%error, "cannot update the checkpoint directory on the first node");
        }
    }

    /// Performs an operation. A corrupt file is reported as an `InvalidData` error.
    fn call(
        &self,
        operation: u8,
        manifest: &v1::Manifest,
        send: impl FnOnce(&mut Writer) -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        let stream = TcpStream::connect_timeout(&self.address, CONNECT_TIMEOUT)?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        // The server may be stalled for a while, so its part of the handshake gets the long limit.
        let Channel {
            mut reader,
            mut writer,
            ..
        } = Channel::dial(
            stream,
            PROTOCOL,
            self.credentials,
            [0; BODY_BYTES],
            IO_TIMEOUT,
        )?;
        writer.write_all(&[operation])?;
        writer.write_all(&frame::encode(manifest))?;
        send(&mut writer)?;
        let (mut header, mut bytes) = ([0; 9], Vec::new());
        reader.read_exact(&mut header)?;
        let [status, length @ ..] = header;
        reader
            .take(u64::from_le_bytes(length))
            .read_to_end(&mut bytes)?;
        let kind = match status {
            OK => return Ok(bytes),
            CORRUPT => io::ErrorKind::InvalidData,
            DISK_FULL => io::ErrorKind::StorageFull,
            _ => io::ErrorKind::Other,
        };
        Err(io::Error::new(kind, String::from_utf8_lossy(&bytes)))
    }
}
