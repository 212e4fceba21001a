//! The start of a long-lived process: its limits and its name, and what it finds out about its
//! machine where the command line does not say it.

use std::ffi::OsStr;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::failure::{Failure, Outcome};

/// The program that this process runs. The kernel keeps it, also when an upgrade has replaced or
/// removed its file: children of another build would compute other bits, and are refused.
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";

/// Raises the limit of open files, and sets the process's name.
pub(crate) fn prepare_process() {
    raise_open_files();
    set_process_name();
}

/// Has the system allow as many open files as this process may ask for: each connection is one, and the
/// usual limit of 1024 is for programs that ask with `select`.
pub(crate) fn raise_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    let highest = Rlimit {
        current: maximum,
        maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, highest) {
        let number = current.unwrap_or_default();
        tracing::warn!("the limit of open files stays at {number}: {error}");
    }
}

/// Has `ps`, `top` and `killall` show the name by which the program was called: one that was started
/// through [`OWN_PROGRAM`] would be `exe` there.
fn set_process_name() {
    let called = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&called)
        .file_name()
        .map_or(&b""[..], OsStr::as_bytes);
    if !name.is_empty() {
        // The name is for people alone.
        let _ = fs::write("/proc/self/comm", name);
    }
}

/// The name of this machine: Slurm's, which may have several for one machine, or else the host's
/// own.
pub(crate) fn name_of_this_machine() -> String {
    let by_slurm = std::env::var("SLURMD_NODENAME").ok();
    by_slurm.filter(|name| !name.is_empty()).unwrap_or_else(|| {
        let uname = rustix::system::uname();
        uname.nodename().to_string_lossy().into_owned()
    })
}

/// The address to listen at for `host:port`, whose host may be a name.
///
/// # Errors
/// When the name has no address, or none that other machines reach; the text says what to write.
pub(crate) async fn resolve_listen_address(address: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = address.parse() {
        return Ok(address);
    }
    let found = tokio::net::lookup_host(address).await;
    let found = found.map_err(|error| {
        format!("{address} cannot be listened at: {error}; say with --listen where")
    })?;
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    match (most_reachable(found), host) {
        (None, _) => Err(format!(
            "{address} has no address; say with --listen where to listen"
        )),
        // Many systems resolve their own name to a loopback address.
        (Some(own), host) if !is_reachable(own.ip()) && host != "localhost" => Err(format!(
            "{host} is {} on this machine, where no other one reaches it; say --listen with the address of a \
             network, or --listen 0.0.0.0:{port} for all of them",
            own.ip()
        )),
        (Some(own), _) => Ok(own),
    }
}

/// The address that other machines reach, if there is one: systems that resolve their own name
/// themselves list others first.
fn most_reachable(found: impl Iterator<Item = SocketAddr>) -> Option<SocketAddr> {
    found.min_by_key(|address| !is_reachable(address.ip()))
}

/// Whether other machines reach this address: it is neither loopback nor link-local.
fn is_reachable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}

/// 32 hex digits that nobody can guess.
pub(crate) fn secret() -> Result<String, Failure> {
    Ok(hex::encode(muster_client::random_id()?))
}

/// Runs an asynchronous command on a new runtime.
pub(crate) fn block_on(command: impl Future<Output = Outcome>) -> Outcome {
    let runtime = tokio::runtime::Runtime::new()?;
    let outcome = runtime.block_on(command);
    // A thread that blocks on standard input must not hold the process.
    runtime.shutdown_background();
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_listens_at_names() {
        assert_eq!(
            resolve_listen_address("10.0.0.1:4600").await,
            Ok(SocketAddr::from(([10, 0, 0, 1], 4600)))
        );
        let named = resolve_listen_address("localhost:4600").await.unwrap();
        assert!(named.ip().is_loopback() && named.port() == 4600, "{named}");
        let unknown = resolve_listen_address("nowhere").await.unwrap_err();
        assert!(unknown.ends_with("say with --listen where"), "{unknown}");
    }

    #[test]
    fn of_a_names_addresses_the_one_is_listened_at_that_others_reach() {
        let best = |all: &[&str]| {
            let best = most_reachable(all.iter().map(|one| one.parse().unwrap()));
            best.map(|best| best.to_string())
        };
        let by_itself = ["[fe80::1]:1", "127.0.1.1:1", "10.0.0.1:1"];
        assert_eq!(best(&by_itself).as_deref(), Some("10.0.0.1:1"));
        assert_eq!(
            best(&["[::1]:1", "127.0.0.1:1"]).as_deref(),
            Some("[::1]:1")
        );
        assert_eq!(best(&[]), None);
    }

    #[test]
    fn the_limit_of_open_files_is_as_high_as_it_may_be() {
        raise_open_files();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
    }
}
