//! Simulates a network partition, like an unplugged cable. Packets from outside a set of processes
//! are dropped, so connections stay open but silent. No process is stopped, no firewall rule is
//! changed, and traffic within the set continues.
//!
//! Each socket is duplicated from its process with `pidfd_getfd`, which requires ptrace permission.
//! A filter that drops every packet is then attached to the socket. If the peer is a known local
//! process, its socket is filtered too. A remote peer keeps receiving data until the TCP window
//! fills. Ranks that communicate through shared memory also have a socket for wakeups and
//! heartbeats. That socket is filtered, but the shared memory stays accessible.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::{SockFilter, Socket, Type};

/// A single BPF instruction (`BPF_RET | BPF_K`) that drops every packet.
const DROP_ALL: [SockFilter; 1] = [SockFilter::new(0x06, 0, 0, 0)];

/// A process whose links are cut, or a possible peer of such a link.
#[derive(Debug)]
pub(super) struct Process {
    pid: u32,
    pidfd: OwnedFd,
}

/// A network partition. The links are restored on drop.
#[derive(Debug, Default)]
pub(super) struct Partition {
    sockets: Vec<FilteredSocket>,
    /// The inodes of all sockets filtered so far.
    filtered_inodes: BTreeSet<u64>,
}

/// A socket with a filter that is removed on drop.
#[derive(Debug)]
struct FilteredSocket(Socket);

/// One end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Endpoint {
    Address(SocketAddr),
    /// The pid of a rank that communicates with its peer through shared memory.
    Process(u32),
}

/// A socket of a process.
struct Link {
    inode: u64,
    socket: Socket,
    local: Endpoint,
    /// `None` for a listening socket.
    peer: Option<Endpoint>,
}

impl Process {
    /// Opens a pidfd for the process with this id, if it exists.
    pub(super) fn open(pid: u32) -> Option<Self> {
        let pidfd = pidfd_open(to_pid(pid)?, PidfdFlags::empty()).ok()?;
        Some(Self { pid, pidfd })
    }

    /// Returns the process's connected and listening sockets.
    fn links(&self) -> Result<Vec<Link>, Errno> {
        let mut links = Vec::new();
        // The process may have exited or may belong to another user.
        let Ok(files) = std::fs::read_dir(format!("/proc/{}/fd", self.pid)) else {
            return Ok(links);
        };
        for file in files.flatten() {
            let Some(inode) = socket_inode(&file.path()) else {
                continue;
            };
            let fd = file.file_name().to_str().and_then(|name| name.parse().ok());
            let Some(fd) = fd else { continue };
            match pidfd_getfd(self.pidfd.as_fd(), fd, PidfdGetfdFlags::empty()) {
                Ok(socket) => links.extend(Link::new(self.pid, inode, Socket::from(socket))),
                // The file was closed, or the process exited, after the directory was read.
                Err(Errno::BADF | Errno::SRCH) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(links)
    }
}

/// Converts a process id to the type that system calls take.
pub(super) fn to_pid(pid: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(pid).ok()?)
}

/// Returns the inode of a `/proc/PID/fd` entry if it is a socket.
fn socket_inode(file: &std::path::Path) -> Option<u64> {
    let link = std::fs::read_link(file).ok()?;
    let number = link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
    number.parse().ok()
}

impl Link {
    fn new(pid: u32, inode: u64, socket: Socket) -> Option<Self> {
        let (local, peer) = match socket.r#type().ok()? {
            Type::STREAM => {
                let peer = socket.peer_addr().ok().and_then(|peer| peer.as_socket());
                (
                    Endpoint::Address(socket.local_addr().ok()?.as_socket()?),
                    peer.map(Endpoint::Address),
                )
            }
            Type::SEQPACKET => {
                let peer = getsockopt(&socket, PeerCredentials).ok()?;
                (
                    Endpoint::Process(pid),
                    Some(Endpoint::Process(peer.pid().cast_unsigned())),
                )
            }
            _ => return None,
        };
        (peer.is_some() || socket.is_listener().ok()?).then_some(Self {
            inode,
            socket,
            local,
            peer,
        })
    }
}

impl Partition {
    /// Cuts all remaining links between `isolated` and any other process. `others` lists the
    /// possible local peers of those links.
    pub(super) fn extend(
        &mut self,
        isolated: &[Process],
        others: &[Process],
    ) -> Result<(), String> {
        let collect_links = |processes: &[Process]| {
            let links = processes.iter().map(Process::links);
            let links: Result<Vec<Vec<Link>>, Errno> = links.collect();
            links.map(|links| links.into_iter().flatten().collect::<Vec<Link>>())
        };
        let isolated_links = collect_links(isolated).map_err(describe_error)?;
        let local_endpoints: BTreeSet<Endpoint> =
            isolated_links.iter().map(|link| link.local).collect();
        // Keep internal connections, which have both ends in `isolated_links`. Keep listening
        // sockets too: they accept internal connections, and each accepted connection has a
        // separate socket.
        let mut cut_addresses = BTreeSet::new();
        for link in isolated_links {
            let Some(peer) = link.peer else { continue };
            if !local_endpoints.contains(&peer) {
                cut_addresses.insert(link.local);
                self.filter(link)?;
            }
        }
        for link in collect_links(others).map_err(describe_error)? {
            if link.peer.is_some_and(|peer| cut_addresses.contains(&peer)) {
                self.filter(link)?;
            }
        }
        Ok(())
    }

    /// Returns the number of filtered sockets.
    pub(super) fn len(&self) -> usize {
        self.sockets.len()
    }

    fn filter(&mut self, link: Link) -> Result<(), String> {
        if self.filtered_inodes.insert(link.inode) {
            let result = link.socket.attach_filter(&DROP_ALL);
            result.map_err(|error| format!("cannot attach a socket filter: {error}"))?;
            self.sockets.push(FilteredSocket(link.socket));
        }
        Ok(())
    }
}

impl Drop for FilteredSocket {
    fn drop(&mut self) {
        // This fails if the connection has closed, in which case the filter is harmless.
        let _ = self.0.detach_filter();
    }
}

fn describe_error(error: Errno) -> String {
    let context = "cannot access the sockets of another process";
    match error {
        Errno::PERM | Errno::ACCESS => format!(
            "{context}: this user may not trace it; run as root, or as the same user with \
             /proc/sys/kernel/yama/ptrace_scope set to 0"
        ),
        Errno::NOSYS => format!("{context}: Linux 5.6 or later is required"),
        error => format!("{context}: {error}"),
    }
}
