//! Checkpoints in the folder of a run's first node, which this machine reaches through that node's
//! [`server`](super::server).

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use muster_cluster::ids::Step;
use muster_collective::tcp::Credentials;
use muster_collective::tcp::channel::{Channel, Writer};
use muster_collective::tcp::seal::BODY_BYTES;
use muster_proto::{frame, v1};
use muster_rank_engine::RankError;
use muster_trainer::checkpoint::{self, Bytes, CheckpointError, File, FileKind, FileRef};

use super::CheckpointStore;
use super::server::{
    CHECKPOINT_SERVER_ENV_VAR, CONNECT_TIMEOUT, CORRUPT, DESCRIBE, DISK_FULL, FIND_NEWER,
    IO_TIMEOUT, OK, PROTOCOL, READ, REMOVE_RETIRED, WRITE, credentials,
};

/// A folder, and the address and token of its server.
#[derive(Debug)]
pub(super) struct Launcher {
    folder: PathBuf,
    address: SocketAddr,
    credentials: Credentials,
}

impl Launcher {
    /// Returns the server that this process must use for `folder`, if any.
    pub(super) fn for_folder(folder: &Path) -> Option<Self> {
        Self::parse(&std::env::var(CHECKPOINT_SERVER_ENV_VAR).ok()?, folder)
    }

    pub(super) fn parse(access: &str, folder: &Path) -> Option<Self> {
        let (address, rest) = access.split_once(' ')?;
        let (token, root) = rest.split_once(' ')?;
        Some(Self {
            folder: folder.to_owned(),
            address: address.parse().ok().filter(|_| folder.starts_with(root))?,
            credentials: credentials(token),
        })
    }

    /// Performs an operation on the folder that concerns `step`. `action` names it in errors.
    fn request(
        &self,
        (operation, action): (u8, &'static str),
        step: Step,
        parts: &[&[u8]],
    ) -> Result<Vec<u8>, CheckpointError> {
        let manifest = v1::Manifest {
            folder: self.folder.display().to_string(),
            step: step.0,
            ..v1::Manifest::default()
        };
        let send = |stream: &mut Writer| parts.iter().try_for_each(|part| stream.write_all(part));
        (self.call(operation, &manifest, send)).map_err(|source| CheckpointError::Io {
            action,
            path: self.folder.clone(),
            source,
        })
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
        let mut header = [0; 9];
        let mut bytes = Vec::new();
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

impl CheckpointStore for Launcher {
    fn prepare(&self, _: &v1::Assignment) -> Result<(), String> {
        Ok(())
    }

    fn is_slow(&self) -> bool {
        false
    }

    fn publish(
        &self,
        step: Step,
        kind: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        let written = checkpoint::file_ref(step, kind, file);
        let header = frame::encode(&v1::FileRef::from(&written));
        let parts = [vec![&header[..]], file.parts()].concat();
        self.request((WRITE, "write, on the first node, into"), step, &parts)?;
        Ok(written)
    }

    fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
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

    fn describe(&self, metadata: &v1::CheckpointMetadata) -> Result<(), CheckpointError> {
        let operation = (DESCRIBE, "write, on the first node, into");
        (self.request(operation, Step(0), &[&frame::encode(metadata)])).map(drop)
    }

    fn remove_retired(
        &self,
        commit: &v1::CheckpointCommitted,
        previous_step: Step,
    ) -> Result<Vec<String>, CheckpointError> {
        let operation = (REMOVE_RETIRED, "clean up, on the first node,");
        let names = self.request(operation, previous_step, &[&frame::encode(commit)])?;
        let names = String::from_utf8_lossy(&names);
        Ok(names.lines().map(str::to_owned).collect())
    }

    fn newer_than(
        &self,
        assignment: &v1::Assignment,
    ) -> Result<Option<v1::Found>, CheckpointError> {
        let operation = (FIND_NEWER, "list, on the first node,");
        let found = self.request(operation, Step(assignment.first_step), &[])?;
        Ok(frame::read(&mut &found[..]).ok().flatten())
    }
}
