//! The anonymous files and pipes that a rank shares with its program.
//!
//! A program opens them through the rank's `/proc` entry. The kernel refuses that from a user
//! namespace, as in a container, so the rank also passes them over a socket (`SCM_RIGHTS`). The
//! program sends the descriptor's number as a little-endian i32, and receives one byte, with the
//! file if it is still open. `muster/_host/files.py` has the program's side.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::{Mutex, PoisonError};
use std::thread;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::fs::{Mode, OFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};

/// The device and inode of each shared descriptor, whose number may since have been reused.
static SHARED: Mutex<BTreeMap<RawFd, (u64, u64)>> = Mutex::new(BTreeMap::new());

/// Returns the path at which other processes open a descriptor of this one.
pub(crate) fn descriptor_path(descriptor: RawFd) -> String {
    format!("/proc/{}/fd/{descriptor}", std::process::id())
}

/// Lets the program open a file for as long as this process has it open, and returns its path.
pub(crate) fn share(file: impl AsFd) -> String {
    let descriptor = file.as_fd().as_raw_fd();
    if let Some(identity) = identity(file) {
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        shared.insert(descriptor, identity);
    }
    descriptor_path(descriptor)
}

/// Starts a thread that passes the shared files to the programs that connect to `program_socket`.
pub(crate) fn serve(program_socket: &str) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(format!("{program_socket}-files"))?;
    let listener = UnixListener::bind_addr(&address)?;
    let builder = thread::Builder::new().name("shared-files".to_owned());
    builder.spawn(move || {
        for stream in listener.incoming().flatten() {
            // The program may have been killed.
            let _ = answer(stream);
        }
    })?;
    Ok(())
}

fn answer(mut stream: UnixStream) -> io::Result<()> {
    // Any user on this machine can connect to an abstract socket.
    let peer = getsockopt(&stream, PeerCredentials)?;
    if peer.uid() != rustix::process::getuid().as_raw() {
        return Ok(());
    }
    let mut number = [0; 4];
    stream.read_exact(&mut number)?;
    let file = open(RawFd::from_le_bytes(number));
    let file = file.as_ref().map(AsFd::as_fd);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(file.as_slice()));
    rustix::net::sendmsg(
        &stream,
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

/// Returns a handle from which the program opens a shared file with its own offset and locks.
fn open(descriptor: RawFd) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let file = rustix::fs::open(descriptor_path(descriptor), flags, Mode::empty()).ok()?;
    let shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    (*shared.get(&descriptor)? == identity(&file)?).then_some(file)
}

fn identity(file: impl AsFd) -> Option<(u64, u64)> {
    let status = rustix::fs::fstat(file).ok()?;
    Some((status.st_dev, status.st_ino))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_descriptor_number_is_not_shared() {
        let mut file = OwnedFd::from(tempfile::tempfile().unwrap());
        let private = tempfile::tempfile().unwrap();
        share(&file);
        assert!(open(file.as_raw_fd()).is_some());
        assert!(open(private.as_raw_fd()).is_none());
        rustix::io::dup2(&private, &mut file).unwrap();
        assert!(open(file.as_raw_fd()).is_none());
    }
}
