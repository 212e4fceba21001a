//! Transfers between the file stores of two workers. Connections are authenticated and encrypted
//! like those between ranks, and a request needs the ticket of its folder. Transfers block.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::state::OUTPUTS_PREFIX;
use muster_collective::tcp::channel::{Acceptor, Channel};
use muster_collective::tcp::seal::{BODY_BYTES, Protocol};
use muster_collective::tcp::{Credentials, Token};
use muster_filestore::space::{Margin, Reservation};
use muster_filestore::{FileStore, names, peer};
use muster_proto::v1;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio_util::task::TaskTracker;
use v1::store_request::Operation;

use super::wire;

const PROTOCOL: Protocol = Protocol {
    magic: *b"MSTRFILE",
    version: 1,
    context: "muster file server handshake v1",
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for a silent peer whose machine still responds. It may be hashing or syncing.
const IO_TIMEOUT: Duration = Duration::from_secs(300);

/// The time after which a machine that has vanished is given up.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The delay after a failed accept, which avoids a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

fn credentials(token: [u8; 16]) -> Credentials {
    Credentials {
        token: Token(token),
        is_encrypted: true,
    }
}

fn set_timeouts(stream: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE_INTERVAL))?;
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT))?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))
}

/// Serves `store` to other workers until the future is dropped.
pub(super) async fn serve(
    listener: &TcpListener,
    store: &FileStore,
    outgoing: &TaskTracker,
    secret: peer::Secret,
) {
    let credentials = credentials(peer::token(&secret));
    let acceptor = Arc::new(Acceptor::new(PROTOCOL, credentials, HANDSHAKE_TIMEOUT));
    loop {
        let store = store.clone();
        let outgoing = outgoing.clone();
        let acceptor = Arc::clone(&acceptor);
        let started = listener.accept().await.and_then(|(stream, _)| {
            let stream = stream.into_std()?;
            let thread = std::thread::Builder::new().name("files".to_owned());
            thread.spawn(move || {
                if let Err(error) = answer(stream, &acceptor, &store, &outgoing, &secret) {
                    tracing::debug!(%error, "a transfer for another worker failed");
                }
            })
        });
        if started.is_err() {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

fn answer(
    stream: TcpStream,
    acceptor: &Acceptor,
    store: &FileStore,
    outgoing: &TaskTracker,
    secret: &peer::Secret,
) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    let (mut channel, ()) = acceptor.accept(stream, |_| Some(()))?;
    set_timeouts(&channel.stream)?;
    let request: v1::StoreRequest = wire::read(&mut channel.reader)?;
    let refuse = |message| Err(io::Error::new(ErrorKind::PermissionDenied, message));
    let result = match &request.operation {
        _ if peer::ticket(secret, &request.folder) != request.ticket[..] => {
            refuse("the ticket is not valid for this folder")
        }
        Some(Operation::Get(name)) => {
            let found = store.read(&names::key(&request.folder, name));
            let missing = || io::Error::new(ErrorKind::NotFound, "it does not have the file");
            found.and_then(|found| found.ok_or_else(missing)).map(Some)
        }
        Some(Operation::Put(name)) if !names::is_inputs_folder(&request.folder) => {
            let key = names::key(&request.folder, name);
            let received = wire::receive_all(&mut channel.reader, request.bytes, |content| {
                let _reservation = reserve(store, &key, request.bytes)?;
                store.receive(&key, content, request.bytes)
            });
            received.map(|()| None)
        }
        _ => refuse("this request is not allowed"),
    };
    let (file, bytes) = match result {
        Ok(found) => found.unzip(),
        Err(error) => return wire::write(&mut channel.writer, &wire::failure(&error), None),
    };
    let reply = v1::StoreReply {
        bytes: bytes.unwrap_or_default(),
        ..v1::StoreReply::default()
    };
    let _outgoing = file.is_some().then(|| outgoing.token());
    wire::write(&mut channel.writer, &reply, file)
}

/// Reserves the room for a copy that this worker is to keep, if it has outputs. A checkpoint may use
/// the whole disk.
pub(super) fn reserve(
    store: &FileStore,
    key: &v1::FileKey,
    bytes: u64,
) -> io::Result<Option<Reservation>> {
    let is_limited = key.name.starts_with(OUTPUTS_PREFIX) && !store.contains(key);
    (is_limited.then(|| store.reserve(bytes, Margin::WorkerOutputs))).transpose()
}

/// Sends a request, and returns the connection with the size of the file that follows the reply.
fn call(
    peer: &v1::FilePeer,
    folder: &str,
    operation: Operation,
    file: Option<(std::fs::File, u64)>,
) -> io::Result<(Channel, u64)> {
    let address: SocketAddr = peer.address.parse().map_err(io::Error::other)?;
    let token = peer.token[..].try_into().map_err(io::Error::other)?;
    let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    let hello = [0; BODY_BYTES];
    let mut channel = Channel::dial(
        stream,
        PROTOCOL,
        credentials(token),
        hello,
        HANDSHAKE_TIMEOUT,
    )?;
    set_timeouts(&channel.stream)?;
    let (file, bytes) = file.unzip();
    let request = v1::StoreRequest {
        operation: Some(operation),
        bytes: bytes.unwrap_or_default(),
        folder: folder.to_owned(),
        ticket: peer.ticket.clone(),
        waits: false,
    };
    wire::write(&mut channel.writer, &request, file)?;
    let reply: v1::StoreReply = wire::read(&mut channel.reader)?;
    if reply.error.is_empty() {
        Ok((channel, reply.bytes))
    } else {
        Err(io::Error::other(reply.error))
    }
}

/// Copies a file from a peer into `store`.
pub(super) fn get(peer: &v1::FilePeer, store: &FileStore, key: &v1::FileKey) -> io::Result<()> {
    let (channel, bytes) = call(peer, &key.folder, Operation::Get(key.name.clone()), None)?;
    store.receive(key, channel.reader, bytes)
}

/// Copies a file of `store` to a peer, and returns once it is durable there.
pub(super) fn put(peer: &v1::FilePeer, store: &FileStore, key: &v1::FileKey) -> io::Result<()> {
    let file = store.read(key)?.ok_or(ErrorKind::NotFound)?;
    call(
        peer,
        &key.folder,
        Operation::Put(key.name.clone()),
        Some(file),
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ticket_admits_only_its_own_folder() {
        let root = tempfile::tempdir().unwrap();
        let [served, local] = ["served", "local"].map(|it| FileStore::open(root.path().join(it)));
        let name = format!("step-1-{}.safetensors", &blake3::hash(b"x").to_hex()[..16]);
        let [own, other] = ["job-own", "job-other"].map(|folder| names::key(folder, &name));
        local.receive(&own, &b"x"[..], 1).unwrap();
        served.receive(&other, &b"x"[..], 1).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let secret = [7; 32];
        let peer = v1::FilePeer {
            worker: "w".to_owned(),
            address: listener.local_addr().unwrap().to_string(),
            token: peer::token(&secret).to_vec(),
            ticket: peer::ticket(&secret, &own.folder).as_bytes().to_vec(),
        };
        tokio::spawn(
            async move { serve(&listener, &served, &TaskTracker::default(), secret).await },
        );
        let transfers = tokio::task::spawn_blocking(move || {
            put(&peer, &local, &own).unwrap();
            local.remove(&own).unwrap();
            get(&peer, &local, &own).unwrap();
            assert!(local.contains(&own));
            let error = get(&peer, &local, &other).unwrap_err();
            assert!(error.to_string().contains("ticket"), "{error}");
            let token = vec![0; 16];
            assert!(get(&v1::FilePeer { token, ..peer }, &local, &own).is_err());
        });
        transfers.await.unwrap();
    }
}
