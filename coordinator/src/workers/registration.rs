//! Validates a registering worker's version, name and address. A worker is refused if it is too old,
//! if its address is unreachable from other machines, or if a live worker already has its name. A
//! new worker never replaces a live one.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_coordinator_core::NameConflict;
use muster_proto::v1;
use semver::Version;
use tonic::Status;

use crate::driver_handle::Handle;

/// Interval between checks of whether the existing worker with the same name is still alive.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The oldest release whose workers may join.
const OLDEST_WORKER: Version = Version::new(0, 6, 0);

/// Refuses a worker that is too old. Unlike a `Refused` message, an error lets its ranks run on.
pub(super) fn check_version(worker: &str, version: Option<&v1::Version>) -> Result<(), Status> {
    match version.map(|version| Version::parse(&version.number)) {
        Some(Ok(version)) if version >= OLDEST_WORKER => Ok(()),
        _ => Err(Status::failed_precondition(format!(
            "worker {worker} is older than {OLDEST_WORKER}; upgrade it to the coordinator's release"
        ))),
    }
}

/// Returns the reason to refuse a remote worker that advertises a loopback address, which other
/// machines cannot reach. Returns `None` for any other worker.
pub(super) fn unreachable_reason(
    worker: &v1::RegisterWorker,
    peer_address: Option<SocketAddr>,
    local_address: Option<SocketAddr>,
) -> Option<String> {
    let peer_address = canonical(peer_address?);
    let local_address = canonical(local_address?);
    let host: IpAddr = worker.host.parse().ok()?;
    let is_loopback = host.to_canonical().is_loopback();
    let is_local = peer_address.is_loopback() || peer_address == local_address;
    (is_loopback && !is_local).then(|| {
        let name = &worker.worker;
        format!(
            "worker {name} advertises the loopback address {host} but connects from another \
             machine, {peer_address}: start it with --host {peer_address}"
        )
    })
}

/// Returns a warning if a worker advertises a different address than it connects from. The worker
/// may simply be on two networks. However, the advertised address may also be unreachable from
/// other machines, as on a container network.
pub(super) fn address_warning(
    worker: &v1::RegisterWorker,
    peer_address: Option<SocketAddr>,
) -> Option<String> {
    let peer_address = canonical(peer_address?);
    let host: IpAddr = worker.host.parse().ok()?;
    let host = host.to_canonical();
    let is_mismatch = host != peer_address && host.is_ipv4() == peer_address.is_ipv4();
    (is_mismatch && !host.is_loopback() && !peer_address.is_loopback()).then(|| {
        let name = &worker.worker;
        format!(
            "worker {name} advertises {host} but connects from {peer_address}: if other machines \
             cannot reach the advertised address, run its container on the host network or \
             pass --host"
        )
    })
}

fn canonical(address: SocketAddr) -> IpAddr {
    address.ip().to_canonical()
}

/// Returns the existing worker with the same name, unless it is known to be gone.
pub(super) async fn find_name_conflict(
    driver: &Handle,
    worker: &v1::RegisterWorker,
) -> Option<NameConflict> {
    let worker = worker.clone();
    let conflict = driver
        .read_local(move |coordinator, now| coordinator.view().find_name_conflict(&worker, now));
    conflict.await.ok().flatten()
}

/// Waits to see whether the existing worker with this name is alive. If it sends a message, returns
/// the reason to refuse the new worker. If it disconnects or times out, returns `None`, and the new
/// worker is treated as a restart.
pub(super) async fn wait_for_conflict(
    first: NameConflict,
    driver: &Handle,
    worker: &v1::RegisterWorker,
) -> Option<String> {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let current = find_name_conflict(driver, worker).await?;
        // For a disconnected worker, `last_seen_ms` is the time of the disconnect, not of a
        // heartbeat.
        if current.is_connected && current.last_seen_ms > first.last_seen_ms {
            return Some(current.error_message(&worker.worker));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_workers_before_the_oldest_release_are_refused() {
        let check = |number: &str| {
            let version = v1::Version {
                number: number.to_owned(),
                commit: String::new(),
            };
            check_version("a", Some(&version))
        };
        for number in ["0.6.0", "0.10.0", muster_telemetry::version::NUMBER] {
            check(number).unwrap();
        }
        for refusal in [check("0.5.0"), check("?"), check_version("a", None)] {
            let refusal = refusal.unwrap_err();
            assert!(refusal.message().contains("a is older than 0.6.0; upgrade"));
        }
    }

    #[test]
    fn address_mismatch_warning_names_both_addresses() {
        let warning = |host: &str, peer_address: &str| {
            let worker = v1::RegisterWorker {
                worker: "a".to_owned(),
                host: host.to_owned(),
                ..Default::default()
            };
            address_warning(&worker, peer_address.parse().ok())
        };
        let container_warning = warning("172.17.0.2", "[::ffff:10.0.0.2]:5000").unwrap();
        let names_both =
            container_warning.contains("advertises 172.17.0.2 but connects from 10.0.0.2");
        assert!(names_both, "{container_warning}");
        assert_eq!(warning("10.0.0.2", "[::ffff:10.0.0.2]:5000"), None);
        assert_eq!(warning("10.0.0.2", "127.0.0.1:5000"), None);
        assert_eq!(warning("127.0.0.1", "10.0.0.1:5000"), None);
    }

    #[test]
    fn loopback_address_is_accepted_only_on_the_coordinators_machine() {
        let refusal = |host: &str, peer_address: &str| {
            let worker = v1::RegisterWorker {
                worker: "a".to_owned(),
                host: host.to_owned(),
                ..Default::default()
            };
            let local_address = "10.0.0.1:4600".parse().ok();
            unreachable_reason(&worker, peer_address.parse().ok(), local_address)
        };
        assert_eq!(refusal("10.0.0.2", "10.0.0.2:5000"), None);
        assert_eq!(refusal("127.0.0.1", "127.0.0.1:5000"), None);
        assert_eq!(refusal("127.0.0.1", "10.0.0.1:5000"), None);
        for host in ["127.0.0.1", "127.0.1.1", "::1"] {
            let reason = refusal(host, "[::ffff:10.0.0.2]:5000").unwrap();
            let hint = "start it with --host 10.0.0.2";
            assert!(reason.contains(host) && reason.ends_with(hint), "{reason}");
        }
    }
}
