//! A rank's access to the files that the cluster stores: the job's inputs, and its checkpoints if
//! their folder is not shared. All requests go to the worker daemon, and block.

mod marker;

use std::fs;
use std::io::{self, BufReader, ErrorKind, Read as _, Seek as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};

use muster_cluster::ids::Step;
use muster_proto::v1::FolderSharing;
use muster_proto::{frame, v1};
use muster_rank_engine::RankError;
use muster_storage::cache::Cache;
use muster_trainer::checkpoint::{self, Bytes, CheckpointError, File, FileKind, FileRef};
use v1::store_request::Operation;

use crate::daemon_connection::{Channel, DaemonEndpoint};

const BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct ClusterFiles {
    daemon: DaemonEndpoint,
    key: v1::RankKey,
    /// Unset if the checkpoint folder is used without a check.
    probe: OnceLock<v1::FolderProbe>,
    /// The leader's latest assessment of that folder.
    sharing: Mutex<FolderSharing>,
}

impl ClusterFiles {
    pub(crate) fn new(daemon: DaemonEndpoint, key: v1::RankKey) -> Self {
        Self {
            daemon,
            key,
            probe: OnceLock::new(),
            sharing: Mutex::new(FolderSharing::Unknown),
        }
    }

    /// Finds out whether the job's other machines see the same checkpoint folder. That is not
    /// needed for a URL, for a cluster on one machine, or for a run whose launcher serves the
    /// folder.
    pub(crate) fn check_folder(&self, folder: &str, host: IpAddr) {
        let path = Path::new(folder);
        if !path.is_absolute() || host.is_loopback() || std::env::var_os("MUSTER_TREE").is_some() {
            return;
        }
        let id = marker::read_or_create(path, self.key.history);
        let id = id.inspect_err(|error| tracing::warn!("cannot write to {folder}: {error}"));
        self.probe.get_or_init(|| v1::FolderProbe {
            job: self.key.job.clone(),
            id: id.unwrap_or_default(),
            is_network_file_system: muster_storage::is_network_file_system(path),
            path: folder.to_owned(),
            history: self.key.history,
            was_private: false,
        });
        self.sharing();
    }

    /// Returns the current assessment, or the previous one while the daemon or the leader is down.
    fn sharing(&self) -> FolderSharing {
        let Some(probe) = self.probe.get() else {
            return FolderSharing::Shared;
        };
        let mut sharing = self.sharing.lock().unwrap_or_else(PoisonError::into_inner);
        let request = v1::StoreRequest {
            // A shared folder needs nothing from the daemon.
            waits: *sharing != FolderSharing::Shared,
            ..request(Operation::Probe(probe.clone()))
        };
        let connected = self.daemon.connect(&self.key, Channel::Files);
        let reply = connected.and_then(|mut stream| call(&mut stream, &request, None));
        match reply.map(|reply| reply.sharing()) {
            Ok(FolderSharing::Unknown) | Err(_) => {}
            Ok(current) => *sharing = current,
        }
        *sharing
    }

    /// Writes a checkpoint file durably: to its folder, to two machines' file stores, or to both.
    pub(crate) fn publish(
        &self,
        folder: &Path,
        step: Step,
        kind: FileKind,
        content: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        let sharing = self.sharing();
        let mut file = match sharing {
            FolderSharing::Shared => return checkpoint::publish(folder, step, kind, content),
            FolderSharing::Private => checkpoint::file_ref(step, kind, content),
            _ => checkpoint::publish(folder, step, kind, content)?,
        };
        let stored = self.daemon.connect(&self.key, Channel::Files);
        let stored = stored.and_then(|mut stream| {
            let put = v1::StoreRequest {
                bytes: file.bytes,
                ..request(Operation::Put(file.name.clone()))
            };
            let reply = into_result(call(&mut stream, &put, Some(content))?)?;
            file.holders = reply.holders;
            match reply.copy_error.as_str() {
                "" => Ok(()),
                reason => Err(io::Error::other(reason)),
            }
        });
        match stored {
            Ok(()) => Ok(file),
            // The job's only machine can still resume from its folder.
            Err(error) if sharing == FolderSharing::OneMachine => {
                tracing::warn!("{} is on this machine only: {error}", file.name);
                Ok(file)
            }
            Err(source) => Err(CheckpointError::Io {
                action: "keep two copies of",
                path: file.name.into(),
                source,
            }),
        }
    }

    /// Reads and verifies a checkpoint file that has holders.
    pub(crate) fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        let step = source.step;
        let unreadable = |error: io::Error| {
            let message = format!("cannot fetch the checkpoint of step {step}: {error}");
            match error.kind() {
                ErrorKind::StorageFull => RankError::HostUnusable(message),
                _ => RankError::Fault(message),
            }
        };
        let (stream, reply) = self.get(&file.name).map_err(unreadable)?;
        if reply.is_lost {
            return Err(RankError::Damaged {
                history: source.history,
                step,
                reason: format!("every copy of {} is lost or corrupt", file.name),
            });
        }
        if reply.is_missing {
            return Err(RankError::Failed(format!(
                "{}; the checkpoint of step {step} is still valid: start one of these machines and \
                 submit the job again, or start over with --fresh",
                reply.error
            )));
        }
        let download = || {
            let mut copy = Cache::for_user()?.temporary_file()?;
            receive(stream, into_result(reply)?.bytes, &mut copy)?;
            checkpoint::map_download(copy, file)
        };
        download().map_err(unreadable)
    }

    /// Writes one of the job's inputs to `into`, an empty file, and rewinds it. The daemon has
    /// verified the content against `digest`.
    ///
    /// # Errors
    /// Returns an error if the cluster does not have the input, or if a disk is full.
    #[allow(dead_code, reason = "its callers follow")]
    pub(crate) fn fetch_input(&self, digest: &str, into: &mut fs::File) -> io::Result<()> {
        let (stream, reply) = self.get(digest)?;
        receive(stream, into_result(reply)?.bytes, into)
    }

    /// Requests a file, waiting for a daemon if there is none.
    fn get(&self, name: &str) -> io::Result<(TcpStream, v1::StoreReply)> {
        let stream = self.daemon.connections(Channel::Files).next(&self.key);
        let mut stream = stream.ok_or_else(|| io::Error::other("the worker daemon is down"))?;
        let reply = call(&mut stream, &request(Operation::Get(name.to_owned())), None)?;
        Ok((stream, reply))
    }
}

fn request(operation: Operation) -> v1::StoreRequest {
    v1::StoreRequest {
        operation: Some(operation),
        ..v1::StoreRequest::default()
    }
}

fn call(
    stream: &mut TcpStream,
    request: &v1::StoreRequest,
    content: Option<&File<'_>>,
) -> io::Result<v1::StoreReply> {
    stream.write_all(&frame::encode(request))?;
    for part in content.iter().flat_map(|content| content.parts()) {
        stream.write_all(part)?;
    }
    frame::read(stream)?.ok_or_else(|| io::Error::other("the worker daemon did not respond"))
}

fn into_result(reply: v1::StoreReply) -> io::Result<v1::StoreReply> {
    match (reply.error.is_empty(), reply.is_out_of_space) {
        (true, _) => Ok(reply),
        (false, true) => Err(io::Error::new(ErrorKind::StorageFull, reply.error)),
        (false, false) => Err(io::Error::other(reply.error)),
    }
}

fn receive(stream: TcpStream, bytes: u64, into: &mut fs::File) -> io::Result<()> {
    let mut content = BufReader::with_capacity(BUFFER_BYTES, stream.take(bytes));
    if io::copy(&mut content, into)? < bytes {
        return Err(io::Error::other(
            "the worker daemon exited during the transfer",
        ));
    }
    into.rewind()
}
