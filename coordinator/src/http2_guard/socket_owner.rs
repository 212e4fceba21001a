//! Asks the kernel which user owns the other end of a loopback connection. The owner of a remote
//! socket cannot be determined, so a coordinator that listens on a network address serves everyone
//! who connects to that address, including other local users.

use std::net::{IpAddr, SocketAddr};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// The owner of the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// The user with this uid.
    User(u32),
    /// Unknown: the socket is closed, and the kernel has discarded its owner.
    Unknown,
}

impl Owner {
    /// Creates the owner from kernel data. A closed socket has no inode and is reported as owned by
    /// root.
    fn new(user: u32, inode: u32) -> Self {
        if inode == 0 {
            Self::Unknown
        } else {
            Self::User(user)
        }
    }
}

/// Returns the owner of the other end of a connection, or `None` if it cannot be determined.
pub(super) fn peer_owner(peer_address: SocketAddr, local_address: SocketAddr) -> Option<Owner> {
    let peer_address = canonical(peer_address);
    let local_address = canonical(local_address);
    if !peer_address.ip().is_loopback() {
        return None;
    }
    // Prefer netlink, which looks up a single socket; the table in /proc can be very long.
    query_netlink(peer_address, local_address)
        .or_else(|| read_proc_table(peer_address, local_address))
}

/// Returns a user's name from `/etc/passwd`, or the uid if there is no entry. A lookup through NSS
/// could wait for a directory service, and hold up new connections.
pub(super) fn user_name(user: u32) -> String {
    let passwd = std::fs::read("/etc/passwd").unwrap_or_default();
    let passwd = String::from_utf8_lossy(&passwd);
    let mut names = passwd.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let _ = fields.next()?;
        let number = fields.next()?;
        (number.parse() == Ok(user)).then(|| name.to_owned())
    });
    names.next().unwrap_or_else(|| format!("uid {user}"))
}

/// Converts an IPv4-mapped IPv6 address back to an IPv4 address.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Looks up the socket with these endpoints through `sock_diag(7)`. The request is a header and an
/// `inet_diag_req_v2`; the reply is a header and an `inet_diag_msg`.
fn query_netlink(peer_address: SocketAddr, local_address: SocketAddr) -> Option<Owner> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const IPPROTO_TCP: u8 = 6;
    const HEADER_BYTES: usize = 16;
    const REQUEST_BYTES: u32 = 72;
    const UID_OFFSET: usize = HEADER_BYTES + 64;
    const INODE_OFFSET: usize = UID_OFFSET + 4;
    let family = if peer_address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let family = u8::try_from(family.as_raw()).ok()?;

    let mut request = Vec::new();
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]);
    request.extend([family, IPPROTO_TCP, 0, 0]);
    // Match sockets in any state.
    request.extend([0xff; 4]);
    request.extend(peer_address.port().to_be_bytes());
    request.extend(local_address.port().to_be_bytes());
    request.extend(octets(peer_address.ip()));
    request.extend(octets(local_address.ip()));
    // Match any interface; the last eight bytes are `INET_DIAG_NOCOOKIE`, which matches any socket
    // cookie.
    request.extend([0; 4]);
    request.extend([0xff; 8]);

    let flags = SocketFlags::CLOEXEC;
    let protocol = Some(netlink::SOCK_DIAG);
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol).ok()?;
    send(&socket, &request, SendFlags::empty()).ok()?;
    let mut reply = [0u8; 1024];
    // The kernel has already queued its reply when `send` returns.
    let (_, num_bytes) = recv(&socket, &mut reply[..], RecvFlags::DONTWAIT).ok()?;
    let kind = u16::from_ne_bytes([reply[4], reply[5]]);
    let reply = &reply[..num_bytes.min(reply.len())];
    let number = |offset: usize| {
        let bytes = reply.get(offset..offset + 4)?;
        Some(u32::from_ne_bytes(bytes.try_into().ok()?))
    };
    let owner = Owner::new(number(UID_OFFSET)?, number(INODE_OFFSET)?);
    (kind == SOCK_DIAG_BY_FAMILY).then_some(owner)
}

fn octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => {
            let mut octets = [0; 16];
            octets[..4].copy_from_slice(&address.octets());
            octets
        }
        IpAddr::V6(address) => address.octets(),
    }
}

/// Finds the owner in `/proc/net/tcp`, for systems without `sock_diag`.
fn read_proc_table(peer_address: SocketAddr, local_address: SocketAddr) -> Option<Owner> {
    let path = if peer_address.is_ipv4() {
        "/proc/net/tcp"
    } else {
        "/proc/net/tcp6"
    };
    let table = std::fs::read_to_string(path).ok()?;
    let endpoints = [proc_format(peer_address), proc_format(local_address)];
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_match = fields.get(1..3)? == endpoints;
        let number = |index: usize| fields.get(index)?.parse::<u32>().ok();
        is_match.then(|| Some(Owner::new(number(7)?, number(9)?)))?
    })
}

/// Formats an address as in `/proc/net/tcp`: native-endian 32-bit words, followed by the port.
fn proc_format(address: SocketAddr) -> String {
    let octets = octets(address.ip());
    let num_words = if address.is_ipv4() { 1 } else { 4 };
    let words = octets.as_chunks().0.iter().take(num_words);
    let words = words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    let words: String = words.collect();
    format!("{words}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn kernel_reports_the_owner_of_a_connection() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(address) else {
                eprintln!("SKIPPED: cannot listen on {address}");
                continue;
            };
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (stream, peer_address) = listener.accept().unwrap();
            let local_address = stream.local_addr().unwrap();
            let current_user = Some(Owner::User(rustix::process::geteuid().as_raw()));
            assert_eq!(
                peer_owner(peer_address, local_address),
                current_user,
                "{address}"
            );
            assert_eq!(
                read_proc_table(peer_address, local_address),
                current_user,
                "{address}, from /proc"
            );
            let unused_port = SocketAddr::new(peer_address.ip(), 1);
            assert_eq!(peer_owner(unused_port, local_address), None);
            // A closed socket could belong to any user, and must not be attributed to root.
            drop(client);
            assert_eq!(
                peer_owner(peer_address, local_address),
                Some(Owner::Unknown),
                "{address}"
            );
        }
    }

    #[test]
    fn owner_is_not_looked_up_for_network_addresses() {
        // The second address is on the coordinator's own machine.
        for peer_address in ["10.0.0.2:4000", "10.0.0.1:4000"] {
            let peer_address = peer_address.parse().unwrap();
            assert_eq!(
                peer_owner(peer_address, "10.0.0.1:4600".parse().unwrap()),
                None
            );
        }
    }

    #[test]
    fn uids_resolve_to_names() {
        assert_eq!(user_name(0), "root");
        assert_eq!(user_name(4_000_000_000), "uid 4000000000");
    }
}
