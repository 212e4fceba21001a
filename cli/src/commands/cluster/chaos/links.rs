//! Cuts the links of a machine's processes for a while, as a broken cable would: what comes to them
//! from others is dropped before they see it, so that connections stand and say nothing. No process
//! is stopped, no rule of the machine's network is changed, and what happens among them goes on.
//!
//! Each socket is taken hold of in its process (`pidfd_getfd`), which a system lets those do who may
//! trace that process, and gets a filter that drops everything. Where the other end is of this
//! machine and known, it gets one too. With another machine at the other end, what is sent still
//! arrives there until nothing more may be under way unacknowledged. Ranks that share memory have a
//! socket, too, by which they wake each other and give signs of life; their memory cannot be cut.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::{SockFilter, Socket, Type};

/// One instruction (`BPF_RET | BPF_K`): of every packet, nothing is kept.
const DROP_ALL: [SockFilter; 1] = [SockFilter::new(0x06, 0, 0, 0)];

/// A process whose links are cut, or one that may be at the other end of such a link.
#[derive(Debug)]
pub(super) struct Process {
    pid: u32,
    process: OwnedFd,
}

/// A network partition: the links that are cut until this is dropped.
#[derive(Debug, Default)]
pub(super) struct Partition {
    sockets: Vec<FilteredSocket>,
    /// The inodes of all sockets that were filtered so far.
    known: BTreeSet<u64>,
}

/// A socket with a filter, which is removed when this is dropped.
#[derive(Debug)]
struct FilteredSocket(Socket);

/// One end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Address(SocketAddr),
    /// A rank that shares memory with the other end.
    Process(u32),
}

/// A socket of a process.
struct Link {
    inode: u64,
    socket: Socket,
    local: End,
    /// `None` for a socket that listens.
    peer: Option<End>,
}

impl Process {
    /// The process with this id, if there is one.
    pub(super) fn open(pid: u32) -> Option<Self> {
        let process = pidfd_open(raw(pid)?, PidfdFlags::empty()).ok()?;
        Some(Self { pid, process })
    }

    /// The sockets of the process that are connected or listen.
    fn links(&self) -> Result<Vec<Link>, Errno> {
        let mut links = Vec::new();
        // The process may have ended, or be another user's.
        let Ok(files) = std::fs::read_dir(format!("/proc/{}/fd", self.pid)) else {
            return Ok(links);
        };
        for file in files.flatten() {
            let Some(inode) = inode_of(&file.path()) else {
                continue;
            };
            let number = file.file_name().to_str().and_then(|name| name.parse().ok());
            let Some(number) = number else { continue };
            match pidfd_getfd(self.process.as_fd(), number, PidfdGetfdFlags::empty()) {
                Ok(socket) => links.extend(Link::new(self.pid, inode, Socket::from(socket))),
                // The file was closed, or the process has ended, since the folder was read.
                Err(Errno::BADF | Errno::SRCH) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(links)
    }
}

/// A process id for the system's calls.
pub(super) fn raw(pid: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(pid).ok()?)
}

/// The inode of a socket, if this open file of a process is one.
fn inode_of(file: &std::path::Path) -> Option<u64> {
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
                    End::Address(socket.local_addr().ok()?.as_socket()?),
                    peer.map(End::Address),
                )
            }
            Type::SEQPACKET => {
                let peer = getsockopt(socket.as_raw_fd(), PeerCredentials).ok()?;
                (
                    End::Process(pid),
                    Some(End::Process(peer.pid().cast_unsigned())),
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
    /// Cuts the links that `inside` has with anyone else and that are not cut yet: `others` are the
    /// processes that may be at their other ends.
    pub(super) fn extend(&mut self, inside: &[Process], others: &[Process]) -> Result<(), String> {
        let all = |processes: &[Process]| {
            let links = processes.iter().map(Process::links);
            let links: Result<Vec<Vec<Link>>, Errno> = links.collect();
            links.map(|links| links.into_iter().flatten().collect::<Vec<Link>>())
        };
        let mine = all(inside).map_err(explain)?;
        let ends: BTreeSet<End> = mine.iter().map(|link| link.local).collect();
        // A connection among the processes inside has both of its ends in `mine`, and stays.
        // Listening sockets stay, too: connections from inside come in there, and each accepted one
        // has a socket of its own.
        let mut cut_addresses = BTreeSet::new();
        for link in mine {
            let Some(peer) = link.peer else { continue };
            if !ends.contains(&peer) {
                cut_addresses.insert(link.local);
                self.filter(link)?;
            }
        }
        for link in all(others).map_err(explain)? {
            if link.peer.is_some_and(|peer| cut_addresses.contains(&peer)) {
                self.filter(link)?;
            }
        }
        Ok(())
    }

    /// How many ends of connections are cut.
    pub(super) fn len(&self) -> usize {
        self.sockets.len()
    }

    fn filter(&mut self, link: Link) -> Result<(), String> {
        if self.known.insert(link.inode) {
            let attached = link.socket.attach_filter(&DROP_ALL);
            attached.map_err(|error| format!("cannot filter what a socket is sent: {error}"))?;
            self.sockets.push(FilteredSocket(link.socket));
        }
        Ok(())
    }
}

impl Drop for FilteredSocket {
    fn drop(&mut self) {
        // The connection may have ended, and then nobody misses what is dropped.
        let _ = self.0.detach_filter();
    }
}

fn explain(error: Errno) -> String {
    let what = "cannot reach into the sockets of another process";
    match error {
        Errno::PERM | Errno::ACCESS => format!(
            "{what}: this user may not trace it; run it as root, or as the same user where \
             /proc/sys/kernel/yama/ptrace_scope is 0"
        ),
        Errno::NOSYS => format!("{what}: that takes Linux 5.6"),
        error => format!("{what}: {error}"),
    }
}
