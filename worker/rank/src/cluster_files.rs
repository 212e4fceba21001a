//! A rank's access to the files that the cluster stores: the job's inputs, and its checkpoints if
//! their folder is not shared. All requests go to the worker daemon, and block.

use std::fs;
use std::io::{self, BufReader, ErrorKind, Read as _, Seek as _, Write as _};
use std::net::TcpStream;

use muster_proto::{frame, v1};
use muster_trainer::checkpoint::File;
use v1::store_request::Operation;

use crate::daemon_connection::{Channel, DaemonEndpoint};

const BUFFER_BYTES: usize = 1 << 20;

#[derive(Clone, Debug)]
pub(crate) struct ClusterFiles {
    daemon: DaemonEndpoint,
    key: v1::RankKey,
}

impl ClusterFiles {
    pub(crate) fn new(daemon: DaemonEndpoint, key: v1::RankKey) -> Self {
        Self { daemon, key }
    }

    /// Sends a request, followed by `content`. Fails at once if the daemon is down.
    pub(crate) fn send(
        &self,
        request: &v1::StoreRequest,
        content: Option<&File<'_>>,
    ) -> io::Result<v1::StoreReply> {
        let mut stream = self.daemon.connect(&self.key, Channel::Files)?;
        into_result(call(&mut stream, request, content)?)
    }

    /// Writes one of the job's inputs to `into`, an empty file, and rewinds it. The daemon has
    /// verified the content against `digest`.
    ///
    /// # Errors
    /// Returns an error if the cluster does not have the input, or if a disk is full.
    pub(crate) fn fetch_input(&self, digest: &str, into: &mut fs::File) -> io::Result<()> {
        let (stream, reply) = self.get(digest)?;
        receive(stream, into_result(reply)?.bytes, into)
    }

    /// Opens one of the job's stored files. Its end is early if the daemon exits.
    pub(crate) fn open(&self, name: &str) -> io::Result<io::Take<TcpStream>> {
        let (stream, reply) = self.get(name)?;
        Ok(stream.take(into_result(reply)?.bytes))
    }

    /// Has the daemon record that the program will write to this machine's disk.
    pub(crate) fn use_work_folder(&self, usage: v1::WorkFolderUse) -> io::Result<()> {
        let (_, reply) = self.call(Operation::UseWorkFolder(usage))?;
        into_result(reply).map(drop)
    }

    /// Requests a file, waiting for a daemon if there is none.
    pub(crate) fn get(&self, name: &str) -> io::Result<(TcpStream, v1::StoreReply)> {
        self.call(Operation::Get(name.to_owned()))
    }

    fn call(&self, operation: Operation) -> io::Result<(TcpStream, v1::StoreReply)> {
        let stream = self.daemon.connections(Channel::Files).next(&self.key);
        let mut stream = stream.ok_or_else(|| io::Error::other("the worker daemon is down"))?;
        let reply = call(&mut stream, &request(operation), None)?;
        Ok((stream, reply))
    }
}

pub(crate) fn request(operation: Operation) -> v1::StoreRequest {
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

pub(crate) fn into_result(reply: v1::StoreReply) -> io::Result<v1::StoreReply> {
    match (reply.error.is_empty(), reply.is_out_of_space) {
        (true, _) => Ok(reply),
        (false, true) => Err(io::Error::new(ErrorKind::StorageFull, reply.error)),
        (false, false) => Err(io::Error::other(reply.error)),
    }
}

pub(crate) fn receive(stream: TcpStream, bytes: u64, into: &mut fs::File) -> io::Result<()> {
    let mut content = BufReader::with_capacity(BUFFER_BYTES, stream.take(bytes));
    if io::copy(&mut content, into)? < bytes {
        return Err(io::Error::other(
            "the worker daemon exited during the transfer",
        ));
    }
    into.rewind()
}
