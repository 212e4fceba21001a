//! Gives gloo a network interface where it would listen on loopback. PyTorch uses the first local
//! address of the host name, which is 127.0.1.1 on Debian and Ubuntu, or loopback if there is none.

use std::net::{IpAddr, TcpListener, ToSocketAddrs as _};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

const ENV_VAR: &str = "GLOO_SOCKET_IFNAME";

/// The time after which an unresponsive name server leaves the choice to PyTorch.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns `GLOO_SOCKET_IFNAME` for a program on `own_host`, if it is unset and the programs on the
/// other `hosts` could not connect without it.
#[must_use]
pub fn gloo_variable(own_host: IpAddr, hosts: &[IpAddr]) -> Option<(String, String)> {
    let is_set = std::env::var_os(ENV_VAR).is_some_and(|value| !value.is_empty());
    let is_one_machine = own_host.is_loopback() || hosts.iter().all(|host| *host == own_host);
    if is_set || is_one_machine {
        return None;
    }
    let interface = interface_of(own_host)?;
    let (sender, receiver) = mpsc::sync_channel(1);
    let lookup = thread::Builder::new().name("lookup".to_owned());
    lookup.spawn(move || sender.send(default_address())).ok()?;
    let address = receiver.recv_timeout(LOOKUP_TIMEOUT).ok()?;
    let is_loopback = address.is_none_or(|address| address.is_loopback());
    is_loopback.then(|| (ENV_VAR.to_owned(), interface))
}

fn default_address() -> Option<IpAddr> {
    let system = rustix::system::uname();
    let name = system.nodename().to_str().ok()?;
    let mut addresses = (name, 0).to_socket_addrs().ok()?;
    let local = addresses.find(|address| TcpListener::bind(address).is_ok())?;
    Some(local.ip())
}

/// Returns the interface that makes gloo listen on `host`. Gloo takes an interface's first address.
fn interface_of(host: IpAddr) -> Option<String> {
    let addresses = if_addrs::get_if_addrs().ok()?;
    let name = &addresses.iter().find(|each| each.ip() == host)?.name;
    let first = addresses.iter().find(|each| each.name == *name)?;
    (first.ip() == host).then(|| name.clone())
}
