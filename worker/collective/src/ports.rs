//! Chooses the ports that other machines connect to, within `MUSTER_PORT_RANGE` if it is set.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};

use socket2::{Domain, Socket, Type};

const ENV_VAR: &str = "MUSTER_PORT_RANGE";

/// The lowest port that a process can bind without privileges.
const MIN_PORT: u16 = 1024;

/// The accept backlog, sized so that an entire world can connect at once.
pub(crate) const BACKLOG: i32 = 4096;

/// A range of ports that includes both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    /// The first port.
    pub low: u16,
    /// The last port.
    pub high: u16,
}

impl PortRange {
    /// Returns the range in `MUSTER_PORT_RANGE`, or `None` if that is unset or empty.
    ///
    /// # Errors
    /// Returns a message for the user if the value is invalid.
    pub fn from_env() -> Result<Option<Self>, String> {
        let Some(text) = std::env::var_os(ENV_VAR).filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let text = text.to_string_lossy();
        Self::parse(&text).map(Some).ok_or_else(|| {
            format!(
                "{ENV_VAR} is {text:?}; set it to LOW-HIGH with ports from {MIN_PORT} to 65535, \
                 such as 30000-30199, or unset it"
            )
        })
    }

    /// Returns every port once, starting at one that `seed` selects.
    pub fn rotated(self, seed: u64) -> impl Iterator<Item = u16> {
        let ports = self.low..=self.high;
        let num_ports = ports.len();
        let start = usize::try_from(seed).unwrap_or_default() % num_ports.max(1);
        ports.cycle().skip(start).take(num_ports)
    }

    fn parse(text: &str) -> Option<Self> {
        let (low, high) = text.split_once('-')?;
        let low = low.trim().parse().ok()?;
        let high = high.trim().parse().ok()?;
        (MIN_PORT..=high)
            .contains(&low)
            .then_some(Self { low, high })
    }
}

/// Listens on a free port of `host`.
///
/// # Errors
/// Returns an error if `host` is not a local address, or if the range is invalid or exhausted.
pub fn listen(host: IpAddr) -> io::Result<TcpListener> {
    bind(host, range_for(host)?, |socket| {
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    })
}

/// Finds a free port of `host` for another process. The returned socket keeps the port from being
/// chosen again, unless no other is left. A listener with `SO_REUSEADDR` can bind it meanwhile.
///
/// # Errors
/// Returns the same errors as [`listen`].
pub fn reserve(host: IpAddr) -> io::Result<(Socket, SocketAddr)> {
    bind(host, range_for(host)?, |socket| {
        let address = socket.local_addr()?.as_socket();
        Ok((socket, address.ok_or(io::ErrorKind::AddrNotAvailable)?))
    })
}

fn range_for(host: IpAddr) -> io::Result<Option<PortRange>> {
    let range = PortRange::from_env().map_err(io::Error::other)?;
    Ok(range.filter(|_| !host.is_loopback()))
}

/// Binds one port after another until `finish` succeeds too: two processes can bind the same port,
/// but only one of them can listen.
fn bind<T>(
    host: IpAddr,
    range: Option<PortRange>,
    finish: impl Fn(Socket) -> io::Result<T>,
) -> io::Result<T> {
    let attempt = |port, may_reuse| {
        let address = SocketAddr::new(host, port);
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(may_reuse)?;
        socket.bind(&address.into())?;
        socket.set_reuse_address(true)?;
        finish(socket)
    };
    let Some(range) = range else {
        return attempt(0, false);
    };
    let seed = RandomState::new().hash_one(host);
    // The first pass skips ports that are reserved or in TIME_WAIT. Peers may still dial those, and
    // a restarted coordinator needs its port back.
    for may_reuse in [false, true] {
        for port in range.rotated(seed) {
            match attempt(port, may_reuse) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                result => return result,
            }
        }
    }
    let PortRange { low, high } = range;
    let message = format!("all ports of {ENV_VAR}={low}-{high} are in use; widen the range");
    Err(io::Error::new(io::ErrorKind::AddrInUse, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_includes_both_ends() {
        let range = PortRange::parse("65533-65535").unwrap();
        assert_eq!(Vec::from_iter(range.rotated(4)), [65534, 65535, 65533]);
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for text in ["3000", "3000-", "3001-3000", "0-3000", "3000-65536", "a-b"] {
            assert_eq!(PortRange::parse(text), None, "{text}");
        }
    }

    #[test]
    fn reserved_port_is_reused_but_listening_port_is_not() {
        let host = IpAddr::from([127, 0, 0, 1]);
        let (_reservation, address) = reserve(host).unwrap();
        let range = PortRange::parse(&format!("{0}-{0}", address.port()));
        let socket = bind(host, range, Ok).unwrap();
        socket.listen(1).unwrap();
        let error = bind(host, range, Ok).unwrap_err();
        assert!(error.to_string().ends_with("widen the range"), "{error}");
    }
}
