//! Connection setup between ranks on the same host, including passing the shared memory.
//!
//! In addition to its TCP port, a listener has a Unix socket in Linux's abstract namespace, named
//! after the TCP address. The name is not a file, disappears with its process, and is visible in
//! only one network namespace. A dialing rank first tries its handshake on that socket, and
//! attaches the shared memory's file descriptor to its hello. If that fails for any reason, the
//! rank dials the TCP port.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::net::{
    self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::slots::Slots;

/// The socket type. Packet sockets honor socket filters, which `muster chaos` uses to cut a link.
pub(super) const SOCKET_TYPE: Type = Type::SEQPACKET;

/// Returns the socket name for `addr`. It includes the layout version of [`crate::slots`], so
/// builds with different layouts fall back to TCP.
pub(super) fn name(addr: SocketAddr) -> io::Result<SockAddr> {
    SockAddr::unix(format!("\0muster-link-1/{addr}"))
}

/// Connects to the rank that listens at `addr`, if it is on this host.
pub(crate) fn dial(addr: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, SOCKET_TYPE, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&name(addr)?)?;
    // Any user can bind an abstract name, even that of a rank on another host, so check the owner.
    if getsockopt(&socket, PeerCredentials)?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(socket)
}

/// Sends `hello` and new shared memory.
pub(crate) fn send_with_memory(
    socket: &Socket,
    hello: &[u8],
    num_local_peers: usize,
) -> io::Result<Slots> {
    let (slots, file) = Slots::create(num_local_peers)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let files = [file.as_fd()];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&files));
    net::sendmsg(
        socket,
        &[IoSlice::new(hello)],
        &mut ancillary,
        SendFlags::NOSIGNAL,
    )?;
    Ok(slots)
}

/// Reads from any kind of socket. A file descriptor attached to the data is stored in `file`.
pub(super) fn read(
    socket: &Socket,
    into: &mut [u8],
    file: &mut Option<OwnedFd>,
) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let read = net::recvmsg(
        socket,
        &mut [IoSliceMut::new(into)],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(mut files) = message {
            *file = files.next();
        }
    }
    Ok(read.bytes)
}
