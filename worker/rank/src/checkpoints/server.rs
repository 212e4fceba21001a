//! A server that gives ranks on other machines access to a checkpoint directory without a shared
//! file system. It performs the file operations on their behalf. Each connection carries one
//! request. Both sides prove that they know the token, and all data is encrypted
//! ([`muster_collective::tcp::channel`]).
//!
//! ```text
//! request:   operation (u8), a manifest that names the directory, the operation's message,
//!            and for a write the file's bytes
//! response:  status (u8), length (u64), then the operation's result or an error message
//! ```

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use muster_cluster::error_chain;
use muster_cluster::ids::Step;
use muster_collective::tcp::channel::{Acceptor, Reader};
use muster_collective::tcp::seal::Protocol;
use muster_collective::tcp::{Credentials, Token};
use muster_program::port::Port;
use muster_proto::{frame, v1};
use muster_trainer::checkpoint::{self, Bytes, CheckpointError, File, FileKind, FileRef};

use super::CheckpointStore as _;
use super::folder::Folder;

/// The environment variable that tells a rank to use a server. Its value is the server's address,
/// token and directory, separated by spaces.
pub const CHECKPOINT_SERVER_ENV_VAR: &str = "MUSTER_RANK_CHECKPOINT_SERVER";

pub(super) const PROTOCOL: Protocol = Protocol {
    magic: *b"MSTRCKPT",
    version: 2,
    context: "muster checkpoint server handshake v1",
};

/// The operation codes of a request.
pub(super) const WRITE: u8 = 0;
pub(super) const READ: u8 = 1;
pub(super) const DESCRIBE: u8 = 2;
pub(super) const REMOVE_RETIRED: u8 = 3;
pub(super) const FIND_NEWER: u8 = 4;

/// The status codes of a response.
pub(super) const OK: u8 = 0;
pub(super) const FAILED: u8 = 1;
pub(super) const CORRUPT: u8 = 2;
pub(super) const DISK_FULL: u8 = 3;

/// The time limit for connecting and for the handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for an idle connection. The server sends nothing while it writes a file.
pub(super) const IO_TIMEOUT: Duration = Duration::from_mins(30);

/// A running server. Dropping it closes all connections.
#[derive(Debug)]
pub struct CheckpointServer {
    _port: Port,
    access: String,
}

/// The status and message of a failed operation.
struct RequestError(u8, String);

impl From<io::Error> for RequestError {
    fn from(error: io::Error) -> Self {
        Self(FAILED, error.to_string())
    }
}

impl From<CheckpointError> for RequestError {
    fn from(error: CheckpointError) -> Self {
        let status = match &error {
            CheckpointError::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
                DISK_FULL
            }
            _ if error.is_corruption() => CORRUPT,
            _ => FAILED,
        };
        Self(status, error_chain(&error))
    }
}

impl CheckpointServer {
    /// Serves the checkpoints under `root` on a free port of `host`, to clients that know `token`.
    ///
    /// # Errors
    /// Returns an error if the port cannot be bound or the thread cannot be spawned.
    pub fn start(host: IpAddr, root: &Path, token: &str) -> io::Result<Self> {
        let owned_root = root.to_owned();
        let acceptor = Acceptor::new(PROTOCOL, credentials(token), CONNECT_TIMEOUT);
        let port = Port::open(host, move |_, stream| serve(stream, &owned_root, &acceptor))?;
        Ok(Self {
            access: format!("{} {token} {}", port.address(), root.display()),
            _port: port,
        })
    }

    /// Returns the value of [`CHECKPOINT_SERVER_ENV_VAR`] for this server.
    #[must_use]
    pub fn access(&self) -> &str {
        &self.access
    }
}

pub(super) fn credentials(token: &str) -> Credentials {
    let key = blake3::derive_key("muster checkpoint server token v1", token.as_bytes());
    Credentials {
        token: Token(std::array::from_fn(|index| key[index])),
        is_encrypted: true,
    }
}

fn serve(stream: TcpStream, root: &Path, acceptor: &Acceptor) -> io::Result<()> {
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let (mut channel, ()) = acceptor.accept(stream, |_| Some(()))?;
    channel.stream.set_read_timeout(Some(IO_TIMEOUT))?;
    let mut operation = [0];
    channel.reader.read_exact(&mut operation)?;
    let (status, bytes) = match perform(operation[0], &mut channel.reader, root) {
        Ok(bytes) => (OK, bytes),
        Err(RequestError(status, message)) => (status, message.into()),
    };
    channel
        .writer
        .write_all(&[&[status], &(bytes.len() as u64).to_le_bytes()[..]].concat())?;
    channel.writer.write_all(&bytes)
}

fn perform(operation: u8, stream: &mut Reader, root: &Path) -> Result<Bytes, RequestError> {
    let refuse = |message: &str| RequestError(FAILED, message.to_owned());
    let incomplete = || refuse("the request is incomplete");
    let manifest: v1::Manifest = frame::read(stream)?.ok_or_else(incomplete)?;
    // The checkpoint may have been written before its directory was moved.
    let folders = [&manifest.folder, &manifest.folder_now].map(PathBuf::from);
    let folder = folders.into_iter().find(|folder| {
        let rest = folder.strip_prefix(root);
        rest.is_ok_and(|rest| {
            rest.components()
                .all(|part| matches!(part, Component::Normal(_)))
        })
    });
    let folder = folder.ok_or_else(|| refuse("the directory does not belong to this run"))?;
    let folder = Folder::new(&folder);
    let step = Step(manifest.step);
    match operation {
        WRITE => {
            let file: v1::FileRef = frame::read(stream)?.ok_or_else(incomplete)?;
            let file = FileRef::from(file);
            let mut bytes = Vec::new();
            stream.take(file.bytes).read_to_end(&mut bytes)?;
            let received = File::from(&bytes[..]);
            let content = FileKind::from_file_name(&file.name);
            let content =
                content.filter(|content| checkpoint::file_ref(step, *content, &received) == file);
            let content = content.ok_or_else(|| refuse("the file was damaged in transit"))?;
            folder.publish(step, content, &received)?;
        }
        READ => {
            let file: v1::FileRef = frame::read(stream)?.ok_or_else(incomplete)?;
            return Ok(folder.map(&manifest, &file.into())?);
        }
        DESCRIBE => folder.describe(&frame::read(stream)?.ok_or_else(incomplete)?)?,
        REMOVE_RETIRED => {
            let mut commit: v1::CheckpointCommitted =
                frame::read(stream)?.ok_or_else(incomplete)?;
            // A run that starts over has a new coordinator, and its launcher removes the old folder.
            commit.replaced.clear();
            return Ok(folder.remove_retired(&commit, step)?.join("\n").into());
        }
        FIND_NEWER => {
            let found = folder.newer_than_step(step)?;
            return Ok(found
                .map(|it| frame::encode(&it))
                .unwrap_or_default()
                .into());
        }
        _ => return Err(refuse("unknown operation")),
    }
    Ok(Bytes::new())
}

#[cfg(test)]
mod tests {
    use muster_rank_engine::RankError;

    use super::super::launcher::Launcher;
    use super::*;

    fn start(root: &Path) -> CheckpointServer {
        CheckpointServer::start([127, 0, 0, 1].into(), root, "token").unwrap()
    }

    fn write(client: &Launcher) -> Result<FileRef, CheckpointError> {
        client.publish(Step(7), FileKind::Params, &File::from(&b"weights"[..]))
    }

    #[test]
    fn files_are_written_read_and_verified() {
        let root = tempfile::tempdir().unwrap();
        let server = start(root.path());
        let folder = root.path().join("job 1");
        let client = Launcher::parse(server.access(), &folder).unwrap();
        let file = write(&client).unwrap();
        assert_eq!(
            checkpoint::read_verified(&folder, &file).unwrap(),
            b"weights"
        );
        let manifest = v1::Manifest {
            folder: "/before/the/move".to_owned(),
            folder_now: folder.display().to_string(),
            ..v1::Manifest::default()
        };
        assert_eq!(client.read(&manifest, &file).unwrap(), &b"weights"[..]);
        std::fs::write(folder.join(&file.name), "WEIGHTS").unwrap();
        let error = client.read(&manifest, &file).unwrap_err();
        assert!(matches!(error, RankError::Damaged { .. }), "{error:?}");
    }

    #[test]
    fn wrong_token_or_directory_writes_nothing() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("root");
        let server = start(&root);
        let unauthorized = Launcher::parse(&server.access().replacen(" token", " other", 1), &root);
        assert!(write(&unauthorized.unwrap()).is_err());
        let client = Launcher::parse(server.access(), &root.join("../outside")).unwrap();
        assert!(write(&client).is_err());
        assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 0);
        assert!(Launcher::parse(server.access(), parent.path()).is_none());
    }
}
