//! Finds the address at which other machines reach this machine's ranks: the configured address, or
//! else the source address for connections to the coordinators.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use muster_proto::address::is_routable;
use tokio::net::{TcpListener, UdpSocket, lookup_host};
use tokio::time::timeout;

/// The delay between attempts, for example while a booting machine has no network yet.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The interval between warnings that no address was found.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout for a DNS lookup if the worker already has an address. The system resolver waits
/// much longer for an unresponsive name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The time to wait for a configured address to be assigned to this machine.
const ADDRESS_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The options that determine a worker's address.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostOptions {
    /// The host name or address that the user configured, if any.
    pub(crate) configured: Option<String>,
    /// The interface whose address is used if no host is configured.
    pub(crate) interface: Option<String>,
    /// The coordinators' addresses, each `host:port`.
    pub(crate) join: Vec<String>,
}

/// Finds the address. Falls back to `previous`, the previous daemon's address, so that running
/// ranks do not have to wait while the network is down.
///
/// # Errors
/// Returns an error message, with a suggested fix, if other machines cannot reach the configured
/// host.
pub(crate) async fn find(
    options: &HostOptions,
    previous: Option<IpAddr>,
) -> Result<IpAddr, String> {
    let start = Instant::now();
    let mut last_warning = None::<Instant>;
    loop {
        let result = match previous {
            Some(previous) => {
                let result = timeout(LOOKUP_TIMEOUT, look_up(options)).await;
                result.unwrap_or(Ok(previous))
            }
            None => look_up(options).await,
        };
        let reason = match (result, previous) {
            (Ok(address), _) => return Ok(address),
            (Err(LookupError::Permanent(reason)), _) => return Err(reason),
            (Err(_), Some(previous)) => return Ok(previous),
            (Err(LookupError::NotLocal(reason)), None)
                if start.elapsed() > ADDRESS_WAIT_TIMEOUT =>
            {
                return Err(reason);
            }
            (Err(LookupError::Temporary(reason) | LookupError::NotLocal(reason)), None) => reason,
        };
        if last_warning.is_none_or(|time| time.elapsed() > WARN_INTERVAL) {
            last_warning = Some(Instant::now());
            tracing::warn!(
                "cannot determine this machine's address yet: {reason}; retrying (use \
                 --host to set it)"
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Looks up the current address once. Returns `None` on failure.
pub(crate) async fn current(options: &HostOptions) -> Option<IpAddr> {
    let result = timeout(LOOKUP_TIMEOUT, look_up(options)).await;
    result.ok()?.ok()
}

/// Whether the address belongs to this machine, so that ranks can listen on it.
pub(crate) fn is_local(address: IpAddr) -> bool {
    let bound = std::net::TcpListener::bind((address, 0));
    // Other errors, such as too many open files, do not indicate a problem with the address.
    bound.map_or_else(|error| !is_not_local(&error), |_| true)
}

/// Whether binding failed because the address does not belong to this machine.
fn is_not_local(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
}

/// Looks up the address once and checks that ranks can listen on it.
async fn look_up(options: &HostOptions) -> Result<IpAddr, LookupError> {
    let source = source_address(&options.join).await;
    let address = match (&options.configured, &options.interface) {
        (Some(host), _) => resolve(host, source.ok()).await?,
        (None, Some(name)) => interface_address(name, source.ok())?,
        (None, None) => source.map_err(LookupError::Temporary)?,
    };
    match TcpListener::bind((address, 0)).await {
        Ok(_) => Ok(address),
        Err(error) if !is_not_local(&error) => {
            Err(LookupError::Temporary(format!("{address}: {error}")))
        }
        Err(error) => Err(LookupError::NotLocal(format!(
            "ranks cannot listen on {address} ({error}): it must be an address of this machine"
        ))),
    }
}

/// The reason an address lookup failed.
#[derive(Debug, PartialEq, Eq)]
enum LookupError {
    /// A retry may succeed once the network or name server is available.
    Temporary(String),
    /// The address does not belong to this machine yet. It may be assigned when a network comes up.
    NotLocal(String),
    /// Retrying cannot help.
    Permanent(String),
}

/// Resolves a host name or address. `source` is the address from which this machine reaches its
/// coordinators. Many machines resolve their own name to a loopback address, which works only if
/// the coordinators are on the same machine.
async fn resolve(host: &str, source: Option<IpAddr>) -> Result<IpAddr, LookupError> {
    if let Ok(address) = host.parse() {
        return Ok(address);
    }
    let result = lookup_host((host, 0)).await;
    let result = result.map_err(|error| LookupError::Temporary(format!("{host}: {error}")))?;
    let candidates = result.map(|address| address.ip());
    match (best_address(candidates, source), source) {
        (None, _) => Err(LookupError::Temporary(format!("{host} has no address"))),
        (Some(address), Some(source)) if !is_routable(address) && is_routable(source) => {
            Err(LookupError::Permanent(format!(
                "{host} resolves to {address} on this machine, which other machines cannot \
                 reach; omit --host, or use --host {source}"
            )))
        }
        (Some(address), _) => Ok(address),
    }
}

/// Returns the best address of the named interface.
fn interface_address(name: &str, source: Option<IpAddr>) -> Result<IpAddr, LookupError> {
    let candidates = if_addrs::get_if_addrs();
    let candidates =
        candidates.map_err(|error| LookupError::Temporary(format!("{name}: {error}")))?;
    let matching = candidates.iter().filter(|interface| interface.name == name);
    best_address(matching.map(if_addrs::Interface::ip), source).ok_or_else(|| {
        let others: Vec<_> = candidates
            .iter()
            .map(|other| format!("{} ({})", other.name, other.ip()))
            .collect();
        LookupError::NotLocal(format!(
            "this machine has no interface {name:?} with an address; choose one of {}",
            others.join(", ")
        ))
    })
}

/// Returns the address that other machines are most likely to reach. Systems that resolve their own
/// name locally often list unreachable addresses first.
fn best_address(
    candidates: impl Iterator<Item = IpAddr>,
    source: Option<IpAddr>,
) -> Option<IpAddr> {
    candidates.min_by_key(|address| {
        let is_other_family =
            source.is_some_and(|source_ip| source_ip.is_ipv4() != address.is_ipv4());
        let is_usable = is_routable(*address) || address.is_loopback();
        (!is_routable(*address), !is_usable, is_other_family)
    })
}

/// Returns the address from which this machine reaches its coordinators, preferring a non-loopback
/// address.
async fn source_address(join: &[String]) -> Result<IpAddr, String> {
    let mut loopback = None;
    let mut reason = "no coordinator is configured".to_owned();
    for address in join {
        match source_address_to(address).await {
            Ok(local) if local.is_loopback() => loopback = Some(local),
            Ok(local) => return Ok(local),
            Err(error) => reason = format!("{address}: {error}"),
        }
    }
    loopback.ok_or(reason)
}

/// Returns the local address that the kernel picks for a UDP socket connected to `host:port`.
/// Nothing is sent, so the coordinator does not need to be running.
async fn source_address_to(address: &str) -> io::Result<IpAddr> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for remote in lookup_host(address).await? {
        let bind_address = match remote {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        // The machine may have no IPv4 or no IPv6 address at all.
        let connected = async {
            let socket = UdpSocket::bind((bind_address, 0)).await?;
            socket.connect(remote).await?;
            socket.local_addr()
        };
        match connected.await {
            Ok(local) => return Ok(local.ip()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn options(configured: Option<&str>, join: &str) -> HostOptions {
        HostOptions {
            configured: configured.map(str::to_owned),
            interface: None,
            join: vec![join.to_owned()],
        }
    }

    #[tokio::test]
    async fn host_defaults_to_the_source_address_and_can_be_overridden() {
        let find = async |configured| find(&options(configured, "127.0.0.1:4600"), None).await;
        assert_eq!(find(None).await, Ok(LOOPBACK));
        let configured = find(Some("127.0.0.2")).await;
        assert_eq!(configured, Ok(IpAddr::from([127, 0, 0, 2])));
        let configured = find(Some("localhost")).await.unwrap();
        assert!(configured.is_loopback(), "{configured}");
    }

    #[tokio::test]
    async fn interface_address_is_used_unless_a_host_is_given() {
        let look_up_with = async |host, name: &str| {
            look_up(&HostOptions {
                interface: Some(name.to_owned()),
                ..options(host, "127.0.0.1:4600")
            })
            .await
        };
        assert_eq!(look_up_with(None, "lo").await, Ok(LOOPBACK));
        assert_eq!(
            look_up_with(Some("127.0.0.2"), "lo").await,
            Ok([127, 0, 0, 2].into())
        );
        let Err(LookupError::NotLocal(reason)) = look_up_with(None, "no-such").await else {
            panic!("expected a NotLocal error");
        };
        assert!(reason.contains("lo (127.0.0.1)"), "{reason}");
    }

    #[tokio::test]
    async fn non_local_address_is_rejected() {
        // The address is reserved for documentation, and no machine has it.
        let foreign = options(Some("192.0.2.1"), "127.0.0.1:4600");
        let Err(LookupError::NotLocal(reason)) = look_up(&foreign).await else {
            panic!("expected a NotLocal error");
        };
        assert!(reason.contains("cannot listen on 192.0.2.1"), "{reason}");
        assert_eq!(current(&foreign).await, None);
        let previous = IpAddr::from([10, 0, 0, 2]);
        assert_eq!(find(&foreign, Some(previous)).await, Ok(previous));
    }

    #[tokio::test]
    async fn loopback_name_is_rejected_if_coordinators_are_remote() {
        let source = Some(IpAddr::from([10, 0, 0, 2]));
        let Err(LookupError::Permanent(reason)) = resolve("localhost", source).await else {
            panic!("expected a Permanent error");
        };
        assert!(reason.ends_with("or use --host 10.0.0.2"), "{reason}");
    }

    #[test]
    fn routable_address_is_preferred() {
        let best = |candidates: &[&str], source: &str| {
            let candidates = candidates.iter().map(|address| address.parse().unwrap());
            best_address(candidates, source.parse().ok()).map(|best| best.to_string())
        };
        let some = |address: &str| Some(address.to_owned());
        let with_link_local = ["fe80::1", "10.0.0.1"];
        assert_eq!(best(&with_link_local, "10.0.0.1"), some("10.0.0.1"));
        let dual_stack = ["2001:db8::1", "10.0.0.1"];
        assert_eq!(best(&dual_stack, "10.0.0.1"), some("10.0.0.1"));
        assert_eq!(best(&dual_stack, "2001:db8::1"), some("2001:db8::1"));
        assert_eq!(best(&["fe80::1", "127.0.1.1"], ""), some("127.0.1.1"));
        assert_eq!(best(&[], ""), None);
    }

    #[tokio::test]
    async fn daemon_keeps_the_previous_address_while_the_network_is_down() {
        let previous = IpAddr::from([10, 0, 0, 2]);
        let result = find(&options(None, "no port"), Some(previous)).await;
        assert_eq!(result, Ok(previous));
    }
}
