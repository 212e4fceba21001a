//! Reads the kernel's counters for a program's TCP connections, as `ss -ti` does; see `sock_diag(7)`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::IpAddr;

use muster_program::keeper::children;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
use serde::{Deserialize, Serialize};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
/// The states `ESTABLISHED` and `SYN_SENT`, as a bit mask.
const STATES: u32 = 0b110;

/// The sizes of `nlmsghdr`, of that with an `inet_diag_req_v2`, of `inet_diag_msg` and of `rtattr`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 72;
const DIAG_BYTES: usize = 72;
const ATTRIBUTE_HEADER_BYTES: usize = 4;

/// Offsets in `inet_diag_msg`.
const SOURCE: usize = 8;
const DESTINATION: usize = 24;
const INODE: usize = 68;

/// Offsets in `tcp_info`.
const RETRANSMITS: usize = 2;
const PROBES: usize = 3;
const BYTES_ACKED: usize = 120;
const BUSY_TIME: usize = 168;
const RWND_LIMITED: usize = 176;

/// The local and the remote address of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Route {
    pub(super) from: IpAddr,
    pub(super) to: IpAddr,
}

impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "from {} at {}", self.from, self.to)
    }
}

/// The sending side of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Socket {
    pub(super) inode: u32,
    pub(super) route: Route,
    pub(super) bytes_acked: u64,
    /// The total time with data in flight, except while the receiver had no room for more.
    pub(super) sending_us: u64,
    /// Whether the kernel is repeating a packet after a timeout. A peer that merely does not read
    /// its data still answers.
    pub(super) is_unanswered: bool,
}

/// Returns the connections of this process's descendants.
pub(super) fn of_descendants() -> io::Result<Vec<Socket>> {
    let mut sockets = list(AddressFamily::INET)?;
    // The kernel may have no IPv6.
    sockets.extend(list(AddressFamily::INET6).unwrap_or_default());
    let inodes = inodes_of_descendants();
    sockets.retain(|socket| inodes.contains(&socket.inode));
    Ok(sockets)
}

fn inodes_of_descendants() -> BTreeSet<u32> {
    let socket_inode = |entry: fs::DirEntry| {
        let target = fs::read_link(entry.path()).ok()?;
        let number = target
            .to_str()?
            .strip_prefix("socket:[")?
            .strip_suffix(']')?;
        number.parse::<u32>().ok()
    };
    let mut inodes = BTreeSet::new();
    let mut pending = children(rustix::process::getpid());
    while let Some(process) = pending.pop() {
        pending.extend(children(process));
        if let Ok(entries) = fs::read_dir(format!("/proc/{}/fd", process.as_raw_pid())) {
            inodes.extend(entries.flatten().filter_map(socket_inode));
        }
    }
    inodes
}

/// Returns all connections in this network namespace.
fn list(family: AddressFamily) -> io::Result<Vec<Socket>> {
    let mut kernel = File::from(socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?);
    kernel.write_all(&request(family))?;
    let mut sockets = Vec::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        let len = kernel.read(&mut buffer)?;
        let mut rest = &buffer[..len];
        while !rest.is_empty() {
            let (kind, body) = take_message(&mut rest).ok_or(io::ErrorKind::InvalidData)?;
            if kind == SOCK_DIAG_BY_FAMILY {
                sockets.extend(parse_socket(body, family));
                continue;
            }
            // The last message has zero, or a negative error number.
            return match field(body, 0).map(i32::from_ne_bytes) {
                Some(code @ ..0) => Err(io::Error::from_raw_os_error(-code)),
                _ => Ok(sockets),
            };
        }
    }
}

fn request(family: AddressFamily) -> Vec<u8> {
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16;
    let extensions = 1 << (INET_DIAG_INFO - 1);
    let mut bytes = Vec::new();
    bytes.extend((REQUEST_BYTES as u32).to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.resize(HEADER_BYTES, 0);
    bytes.extend([
        family.as_raw() as u8,
        libc::IPPROTO_TCP as u8,
        extensions,
        0,
    ]);
    bytes.extend(STATES.to_ne_bytes());
    bytes.resize(REQUEST_BYTES, 0);
    bytes
}

/// Removes the first netlink message, and returns its type and its body.
fn take_message<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let len = u32::from_ne_bytes(field(bytes, 0)?) as usize;
    let kind = u16::from_ne_bytes(field(bytes, 4)?);
    let body = bytes.get(HEADER_BYTES..len)?;
    *bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    Some((kind, body))
}

fn parse_socket(body: &[u8], family: AddressFamily) -> Option<Socket> {
    let address = |offset| {
        if family == AddressFamily::INET {
            field::<4>(body, offset).map(IpAddr::from)
        } else {
            field::<16>(body, offset).map(|bytes| IpAddr::from(bytes).to_canonical())
        }
    };
    let info = find_tcp_info(body.get(DIAG_BYTES..)?)?;
    let counter = |offset| field(info, offset).map(u64::from_ne_bytes);
    Some(Socket {
        inode: u32::from_ne_bytes(field(body, INODE)?),
        route: Route {
            from: address(SOURCE)?,
            to: address(DESTINATION)?,
        },
        bytes_acked: counter(BYTES_ACKED)?,
        sending_us: counter(BUSY_TIME)?.saturating_sub(counter(RWND_LIMITED)?),
        // The first probe of a full receive window may still be on its way.
        is_unanswered: *info.get(RETRANSMITS)? > 0 || *info.get(PROBES)? > 1,
    })
}

fn find_tcp_info(mut attributes: &[u8]) -> Option<&[u8]> {
    loop {
        let len = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let value = attributes.get(ATTRIBUTE_HEADER_BYTES..len)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == INET_DIAG_INFO {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
