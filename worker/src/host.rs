//! Finds the address at which other machines reach this one's ranks: the one that the worker is
//! given, or else the one from which this machine reaches its coordinators.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, UdpSocket, lookup_host};
use tokio::time::timeout;

/// The pause between two attempts, for example while a machine that starts has no network yet.
const RETRY_WAIT: Duration = Duration::from_millis(500);

/// How often the log repeats that no address is found.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// How long one lookup may take where the worker has an address already: the system waits much
/// longer for a name server that does not answer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a given address may take to become one of this machine.
const APPEARANCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The options from which a worker's address follows.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostOptions {
    /// The name or the address at which others reach the worker, if the user has given one.
    pub(crate) given: Option<String>,
    /// The interface whose address it is, where none is given.
    pub(crate) interface: Option<String>,
    /// The coordinators' addresses, each `host:port`.
    pub(crate) join: Vec<String>,
}

/// Finds the address. `known` is the one that the daemon before this one had found, whose ranks
/// must not wait for a network that is away.
///
/// # Errors
/// Where a host is given that others cannot reach; the text says what to do.
pub(crate) async fn find(options: &HostOptions, known: Option<IpAddr>) -> Result<IpAddr, String> {
    let begun = Instant::now();
    let mut last_warning = None::<Instant>;
    loop {
        let found = match known {
            Some(known) => {
                let found = timeout(LOOKUP_TIMEOUT, look_up(options)).await;
                found.unwrap_or(Ok(known))
            }
            None => look_up(options).await,
        };
        let reason = match (found, known) {
            (Ok(address), _) => return Ok(address),
            (Err(LookupError::Permanent(reason)), _) => return Err(reason),
            (Err(_), Some(known)) => return Ok(known),
            (Err(LookupError::NotLocal(reason)), None) if begun.elapsed() > APPEARANCE_TIMEOUT => {
                return Err(reason);
            }
            (Err(LookupError::Temporary(reason) | LookupError::NotLocal(reason)), None) => reason,
        };
        if last_warning.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
            last_warning = Some(Instant::now());
            tracing::warn!(
                "this machine's address is not known yet: {reason}; trying on (--host names it)"
            );
        }
        tokio::time::sleep(RETRY_WAIT).await;
    }
}

/// The present address, after one lookup; `None` where that fails.
pub(crate) async fn current(options: &HostOptions) -> Option<IpAddr> {
    let found = timeout(LOOKUP_TIMEOUT, look_up(options)).await;
    found.ok()?.ok()
}

/// Whether this machine has an address, so that ranks can listen there.
pub(crate) fn is_local(address: IpAddr) -> bool {
    let bound = std::net::TcpListener::bind((address, 0));
    // Any other error, such as too many open files, says nothing about the address.
    bound.map_or_else(|error| !is_not_local(&error), |_| true)
}

/// Whether the system refused an address because it is none of this machine.
fn is_not_local(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
}

/// Looks the address up once, and checks that ranks can listen there.
async fn look_up(options: &HostOptions) -> Result<IpAddr, LookupError> {
    let source = source_address(&options.join).await;
    let address = match (&options.given, &options.interface) {
        (Some(host), _) => resolve(host, source.ok()).await?,
        (None, Some(name)) => of_interface(name, source.ok())?,
        (None, None) => source.map_err(LookupError::Temporary)?,
    };
    match TcpListener::bind((address, 0)).await {
        Ok(_) => Ok(address),
        Err(error) if !is_not_local(&error) => {
            Err(LookupError::Temporary(format!("{address}: {error}")))
        }
        Err(error) => Err(LookupError::NotLocal(format!(
            "ranks cannot listen on {address} ({error}): it has to be an address of this machine itself"
        ))),
    }
}

/// Why no address is found.
#[derive(Debug, PartialEq, Eq)]
enum LookupError {
    /// A later attempt may succeed, once a network or a name server is there.
    Temporary(String),
    /// The address is none of this machine's; a network that comes up may bring it.
    NotLocal(String),
    /// No later attempt can succeed.
    Permanent(String),
}

/// The address of a host that is given by its name or address. `source` is the address from which
/// this machine reaches its coordinators. Many machines resolve their own name to a loopback
/// address, which is of use only where the coordinators are on the same machine.
async fn resolve(host: &str, source: Option<IpAddr>) -> Result<IpAddr, LookupError> {
    if let Ok(address) = host.parse() {
        return Ok(address);
    }
    let found = lookup_host((host, 0)).await;
    let found = found.map_err(|error| LookupError::Temporary(format!("{host}: {error}")))?;
    let all = found.map(|address| address.ip());
    match (best_of(all, source), source) {
        (None, _) => Err(LookupError::Temporary(format!("{host} has no address"))),
        (Some(address), Some(source)) if !is_of_network(address) && is_of_network(source) => {
            Err(LookupError::Permanent(format!(
                "{host} is {address} on this machine, where no other one reaches it; leave --host out, or say \
                 --host {source}"
            )))
        }
        (Some(address), _) => Ok(address),
    }
}

/// The best address of the interface with this name.
fn of_interface(name: &str, source: Option<IpAddr>) -> Result<IpAddr, LookupError> {
    let all = if_addrs::get_if_addrs();
    let all = all.map_err(|error| LookupError::Temporary(format!("{name}: {error}")))?;
    let own = all.iter().filter(|interface| interface.name == name);
    best_of(own.map(if_addrs::Interface::ip), source).ok_or_else(|| {
        let others: Vec<_> = all
            .iter()
            .map(|other| format!("{} ({})", other.name, other.ip()))
            .collect();
        LookupError::NotLocal(format!(
            "{name:?} is no interface of this machine that has an address; name one of {}",
            others.join(", ")
        ))
    })
}

/// The address of a name by which most other machines reach it: systems that resolve their own name
/// themselves often list addresses first that no other machine reaches.
fn best_of(all: impl Iterator<Item = IpAddr>, source: Option<IpAddr>) -> Option<IpAddr> {
    all.min_by_key(|address| {
        let is_of_other_family = source.is_some_and(|own| own.is_ipv4() != address.is_ipv4());
        let is_known = is_of_network(*address) || address.is_loopback();
        (!is_of_network(*address), !is_known, is_of_other_family)
    })
}

/// Whether an address is one of a network, neither loopback nor link-local: other machines reach it
/// by the address alone.
fn is_of_network(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}

/// The address from which this machine reaches its coordinators; no loopback address, where there
/// is another.
async fn source_address(join: &[String]) -> Result<IpAddr, String> {
    let mut loopback = None;
    let mut reason = "no coordinator is named".to_owned();
    for address in join {
        match source_address_to(address).await {
            Ok(own) if own.is_loopback() => loopback = Some(own),
            Ok(own) => return Ok(own),
            Err(error) => reason = format!("{address}: {error}"),
        }
    }
    loopback.ok_or(reason)
}

/// The local address of a connection to `host:port`, as the kernel chooses it for a UDP socket:
/// nothing is sent, so that the coordinator need not be there.
async fn source_address_to(address: &str) -> io::Result<IpAddr> {
    let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for to in lookup_host(address).await? {
        let from = match to {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        // A machine may have no address at all of the family IPv4 or IPv6.
        let connected = async {
            let socket = UdpSocket::bind((from, 0)).await?;
            socket.connect(to).await?;
            socket.local_addr()
        };
        match connected.await {
            Ok(own) => return Ok(own.ip()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn options(given: Option<&str>, join: &str) -> HostOptions {
        HostOptions {
            given: given.map(str::to_owned),
            interface: None,
            join: vec![join.to_owned()],
        }
    }

    #[tokio::test]
    async fn a_worker_is_reached_where_it_comes_from() {
        let find = async |given| find(&options(given, "127.0.0.1:4600"), None).await;
        assert_eq!(find(None).await, Ok(LOOPBACK));
        let given = find(Some("127.0.0.2")).await;
        assert_eq!(given, Ok(IpAddr::from([127, 0, 0, 2])));
        let given = find(Some("localhost")).await.unwrap();
        assert!(given.is_loopback(), "{given}");
    }

    #[tokio::test]
    async fn an_interface_gives_its_address_unless_a_host_is_given() {
        let at = async |host, name: &str| {
            look_up(&HostOptions {
                interface: Some(name.to_owned()),
                ..options(host, "127.0.0.1:4600")
            })
            .await
        };
        assert_eq!(at(None, "lo").await, Ok(LOOPBACK));
        assert_eq!(at(Some("127.0.0.2"), "lo").await, Ok([127, 0, 0, 2].into()));
        let Err(LookupError::NotLocal(reason)) = at(None, "no-such").await else {
            panic!("it is taken");
        };
        assert!(reason.contains("lo (127.0.0.1)"), "{reason}");
    }

    #[tokio::test]
    async fn an_address_at_which_ranks_cannot_listen_is_none() {
        // The address is reserved for documentation, and no machine has it.
        let foreign = options(Some("192.0.2.1"), "127.0.0.1:4600");
        let Err(LookupError::NotLocal(reason)) = look_up(&foreign).await else {
            panic!("it is taken");
        };
        assert!(reason.contains("cannot listen on 192.0.2.1"), "{reason}");
        assert_eq!(current(&foreign).await, None);
        let known = IpAddr::from([10, 0, 0, 2]);
        assert_eq!(find(&foreign, Some(known)).await, Ok(known));
    }

    #[tokio::test]
    async fn a_name_that_means_this_machine_alone_is_refused_where_others_are() {
        let source = Some(IpAddr::from([10, 0, 0, 2]));
        let Err(LookupError::Permanent(reason)) = resolve("localhost", source).await else {
            panic!("it is taken");
        };
        assert!(reason.ends_with("or say --host 10.0.0.2"), "{reason}");
    }

    #[test]
    fn of_a_names_addresses_the_one_is_taken_that_others_reach() {
        let best = |all: &[&str], source: &str| {
            let all = all.iter().map(|one| one.parse().unwrap());
            best_of(all, source.parse().ok()).map(|best| best.to_string())
        };
        let taken = |address: &str| Some(address.to_owned());
        let by_itself = ["fe80::1", "10.0.0.1"];
        assert_eq!(best(&by_itself, "10.0.0.1"), taken("10.0.0.1"));
        let both = ["2001:db8::1", "10.0.0.1"];
        assert_eq!(best(&both, "10.0.0.1"), taken("10.0.0.1"));
        assert_eq!(best(&both, "2001:db8::1"), taken("2001:db8::1"));
        assert_eq!(best(&["fe80::1", "127.0.1.1"], ""), taken("127.0.1.1"));
        assert_eq!(best(&[], ""), None);
    }

    #[tokio::test]
    async fn a_daemon_whose_network_is_away_keeps_the_address_of_the_one_before() {
        let known = IpAddr::from([10, 0, 0, 2]);
        let found = find(&options(None, "no port"), Some(known)).await;
        assert_eq!(found, Ok(known));
    }
}
