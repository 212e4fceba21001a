//! Reserves a TCP port for a server that starts later, or that restarts.

use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// A loopback port that the kernel assigns to no other socket while this value exists. A server
/// that sets `SO_REUSEADDR` can still listen on it. Without a server, connections are refused.
#[derive(Debug)]
pub struct ReservedPort {
    /// The reserved address.
    pub address: SocketAddr,
    _socket: Socket,
}

impl ReservedPort {
    /// Reserves any free port.
    ///
    /// # Panics
    /// Panics if no port is free.
    #[must_use]
    pub fn any() -> Self {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("create a socket");
        socket.set_reuse_address(true).expect("set SO_REUSEADDR");
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        socket.bind(&any_port.into()).expect("bind a port");
        let address = socket.local_addr().expect("read the bound address");
        Self {
            address: address.as_socket().expect("an IP address"),
            _socket: socket,
        }
    }
}
