//! How ranks of one host find each other, and hand over the memory that they share.
//!
//! Beside its port a listener has a socket in Linux's abstract namespace, named after its address. Such a name is no
//! file, ends with its process, and is seen in one network namespace alone. Whoever reaches it sends the usual hello
//! there, and the memory with it; whoever does not, for any reason, dials the port.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::net::{
    self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::slots::Slots;

/// A socket of packets heeds a filter, by which `muster chaos` cuts a link.
pub(super) const KIND: Type = Type::SEQPACKET;

/// The number is the version of [`crate::slots`]: builds that lay them out differently use TCP.
pub(super) fn name(addr: SocketAddr) -> io::Result<SockAddr> {
    SockAddr::unix(format!("\0muster-link-1/{addr}"))
}

/// Sends `hello` and new memory to the rank that listens at `addr`, if that is on this host.
pub(crate) fn dial(
    addr: SocketAddr,
    hello: &[u8],
    num_neighbours: usize,
) -> io::Result<(Socket, Slots)> {
    let socket = Socket::new(Domain::UNIX, KIND, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&name(addr)?)?;
    // Every user may take such a name, also that of a rank on another host.
    if getsockopt(socket.as_raw_fd(), PeerCredentials)?.uid() != rustix::process::geteuid().as_raw()
    {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let (slots, file) = Slots::create(num_neighbours)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let files = [file.as_fd()];
    let mut beside = SendAncillaryBuffer::new(&mut space);
    beside.push(SendAncillaryMessage::ScmRights(&files));
    net::sendmsg(
        &socket,
        &[IoSlice::new(hello)],
        &mut beside,
        SendFlags::NOSIGNAL,
    )?;
    Ok((socket, slots))
}

/// Reads from any socket; a file that comes with the bytes is put into `file`.
pub(super) fn read(
    socket: &Socket,
    into: &mut [u8],
    file: &mut Option<OwnedFd>,
) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut beside = RecvAncillaryBuffer::new(&mut space);
    let read = net::recvmsg(
        socket,
        &mut [IoSliceMut::new(into)],
        &mut beside,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    for message in beside.drain() {
        if let RecvAncillaryMessage::ScmRights(mut files) = message {
            *file = files.next();
        }
    }
    Ok(read.bytes)
}
