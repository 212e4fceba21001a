//! Process startup: resource limits, the process name, the async runtime, and defaults that depend
//! on the machine.

use std::ffi::OsStr;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use muster_proto::address::is_routable;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::failure::Outcome;

/// Raises the open file limit and sets the process name.
pub(crate) fn prepare_process() {
    raise_open_file_limit();
    set_process_name();
}

/// Raises the open file limit to the hard limit. Each connection uses a descriptor, and the usual
/// soft limit of 1024 exists only for programs that use `select`.
pub(crate) fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        let soft_limit = current.unwrap_or_default();
        tracing::warn!("cannot raise the open file limit above {soft_limit}: {error}");
    }
}

/// Sets the process name from `argv[0]`, for `ps`, `top` and `killall`. A process started through
/// [`muster_runs::process::CURRENT_EXE`] would otherwise be called `exe`.
fn set_process_name() {
    let argv0 = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&argv0)
        .file_name()
        .map_or(&b""[..], OsStr::as_bytes);
    if !name.is_empty() {
        // The name is cosmetic, so errors are ignored.
        let _ = fs::write("/proc/self/comm", name);
    }
}

/// Resolves `host:port` to a listen address. The host may be a name.
///
/// # Errors
/// Returns an error, with a suggested fix, if the name has no address that other machines can
/// reach.
pub(crate) async fn resolve_listen_address(address: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = address.parse() {
        return Ok(address);
    }
    let addresses = tokio::net::lookup_host(address).await;
    let addresses = addresses.map_err(|error| {
        format!("cannot listen on {address}: {error}; specify an address with --listen")
    })?;
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    match (most_reachable(addresses), host) {
        (None, _) => Err(format!(
            "{address} does not resolve; specify an address with --listen"
        )),
        // Many systems resolve their own name to a loopback address.
        (Some(resolved), host) if !is_routable(resolved.ip()) && host != "localhost" => {
            Err(format!(
                "{host} resolves to {} on this machine, which other machines cannot reach; pass \
             a network address to --listen, or --listen 0.0.0.0:{port} for all interfaces",
                resolved.ip()
            ))
        }
        (Some(resolved), _) => Ok(resolved),
    }
}

/// Picks an externally reachable address if there is one. Systems that resolve their own name
/// locally list unreachable addresses first.
fn most_reachable(addresses: impl Iterator<Item = SocketAddr>) -> Option<SocketAddr> {
    addresses.min_by_key(|address| !is_routable(address.ip()))
}

/// Runs an asynchronous command on a new runtime.
pub(crate) fn block_on<T>(command: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let runtime = tokio::runtime::Runtime::new()?;
    let outcome = runtime.block_on(command);
    // A thread blocked on standard input must not keep the process alive.
    runtime.shutdown_background();
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listen_address_can_be_a_host_name() {
        assert_eq!(
            resolve_listen_address("10.0.0.1:4600").await,
            Ok(SocketAddr::from(([10, 0, 0, 1], 4600)))
        );
        let resolved = resolve_listen_address("localhost:4600").await.unwrap();
        assert!(
            resolved.ip().is_loopback() && resolved.port() == 4600,
            "{resolved}"
        );
        let error = resolve_listen_address("nowhere").await.unwrap_err();
        assert!(
            error.ends_with("specify an address with --listen"),
            "{error}"
        );
    }

    #[test]
    fn externally_reachable_address_is_preferred() {
        let best = |addresses: &[&str]| {
            let best = most_reachable(addresses.iter().map(|address| address.parse().unwrap()));
            best.map(|best| best.to_string())
        };
        let own_addresses = ["[fe80::1]:1", "127.0.1.1:1", "10.0.0.1:1"];
        assert_eq!(best(&own_addresses).as_deref(), Some("10.0.0.1:1"));
        assert_eq!(
            best(&["[::1]:1", "127.0.0.1:1"]).as_deref(),
            Some("[::1]:1")
        );
        assert_eq!(best(&[]), None);
    }

    #[test]
    fn open_file_limit_is_raised_to_the_maximum() {
        raise_open_file_limit();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
    }
}
