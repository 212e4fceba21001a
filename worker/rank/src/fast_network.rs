//! A second set of connections between the ranks of a program, on the network that its NCCL or gloo
//! is told to use (ADR 72). States and gradients travel there. Everything else stays on the workers'
//! network, so that the ranks can still agree and hand over their state if the fast one fails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_collective::tcp::{self, Token};
use muster_collective::{Error, Group, LossReason, Revoker, TopologyOptions};
use muster_proto::address::is_routable;
use muster_trainer::log_warning;

use crate::link_monitor::all_gather;

/// The time to connect, beyond the failure detection timeout. All ranks start at the same moment.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A network is avoided once transfers have failed in this many worlds within `FAILURE_MEMORY`. With
/// a wrong MTU, for example, the ranks can connect, but no large frame arrives.
const MAX_FAILURES: usize = 2;
const FAILURE_MEMORY: Duration = Duration::from_hours(1);

/// Returns this machine's address on the network that `NCCL_SOCKET_IFNAME` or else
/// `GLOO_SOCKET_IFNAME` selects, unless that is `host`, the address of its worker.
pub(crate) fn find_address(
    host: IpAddr,
    variable: impl Fn(&str) -> Option<String>,
) -> Option<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().ok()?.into_iter();
    let interfaces = interfaces.map(|interface| (interface.ip(), interface.name));
    select(host, variable, &interfaces.collect::<Vec<_>>())
}

fn select(
    host: IpAddr,
    variable: impl Fn(&str) -> Option<String>,
    interfaces: &[(IpAddr, String)],
) -> Option<IpAddr> {
    let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
    if !is_routable(host) || variable("MUSTER_INTERFACE").is_some() {
        return None;
    }
    // Gloo takes exact names, which NCCL's syntax marks with `=`.
    let gloo = variable("GLOO_SOCKET_IFNAME").map(|names| format!("={names}"));
    let mut patterns = variable("NCCL_SOCKET_IFNAME").into_iter().chain(gloo);
    let address = patterns.find_map(|pattern| {
        let usable = interfaces.iter().filter(|(ip, _)| is_routable(*ip));
        let matches = usable.filter_map(|(ip, name)| {
            let position = position_in(&pattern, name)?;
            let is_other_family = ip.is_ipv4() != host.is_ipv4();
            Some(((position, *ip != host, is_other_family), *ip))
        });
        matches.min_by_key(|(order, _)| *order).map(|(_, ip)| ip)
    })?;
    (address != host).then_some(address)
}

/// Returns the index of the first entry of an NCCL pattern that selects an interface. The entries
/// are prefixes, or whole names after `=`. After `^`, all other interfaces are selected equally.
fn position_in(pattern: &str, interface: &str) -> Option<usize> {
    if let Some(excluded) = pattern.strip_prefix('^') {
        return position_in(excluded, interface).is_none().then_some(0);
    }
    let is_exact = pattern.starts_with('=');
    let mut entries = pattern.trim_start_matches('=').split(',');
    entries.position(|entry| {
        let is_prefix = !entry.is_empty() && interface.starts_with(entry);
        interface == entry || is_prefix && !is_exact
    })
}

/// The part of a rank's access to the fast network that outlives a world.
#[derive(Debug)]
pub(crate) struct FastNetwork {
    /// `None` if this machine has no such network.
    listener: Option<tcp::Listener>,
    /// The times at which a transfer has failed, by generation.
    failures: Mutex<BTreeMap<u64, Instant>>,
}

impl FastNetwork {
    pub(crate) fn new(listener: Option<tcp::Listener>) -> Self {
        Self {
            listener,
            failures: Mutex::default(),
        }
    }

    fn recent_failures(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|_, time| time.elapsed() < FAILURE_MEMORY);
        failures
    }
}

/// Connects a rank to the other ranks of one world, on the fast network.
pub(crate) struct FastConnector {
    pub(crate) network: Arc<FastNetwork>,
    pub(crate) revoker: Revoker,
}

impl FastConnector {
    /// Returns the connections, or `None` unless all ranks of `control` have made theirs. All ranks
    /// must call this.
    pub(crate) fn connect(
        &self,
        control: &mut Group,
        options: TopologyOptions,
        token: Token,
        detect_timeout: Duration,
        timeout: Duration,
    ) -> Result<Option<FastLinks>, Error> {
        let listener = self.network.listener.as_ref();
        let failures: Vec<u64> = self.network.recent_failures().keys().copied().collect();
        let own = (listener.map(tcp::Listener::addr), failures);
        let (addresses, failures): (Vec<_>, Vec<_>) =
            all_gather(control, &own, timeout)?.into_iter().unzip();
        let addresses: Option<Vec<SocketAddr>> = addresses.into_iter().collect();
        let (Some(listener), Some(addresses)) = (listener, addresses) else {
            return Ok(None);
        };
        if failures.iter().flatten().collect::<BTreeSet<_>>().len() >= MAX_FAILURES {
            warn_about_fallback(control, "transfers keep failing");
            return Ok(None);
        }
        let connected = tcp::connect(
            listener,
            options,
            &addresses,
            token,
            detect_timeout,
            &self.revoker,
            detect_timeout + CONNECT_TIMEOUT,
        );
        let describe = |error| format!("{}: {error}", listener.addr().ip());
        let problem = connected.as_ref().err().map(describe);
        let problems = all_gather(control, &problem, timeout);
        let problem = problems.map(|problems| problems.into_iter().flatten().next());
        if problem == Ok(None) {
            let mut group = connected?;
            group.extend_timeouts_if(muster_program::skipping::is_wait_excused);
            return Ok(Some(FastLinks {
                group,
                network: Arc::clone(&self.network),
                detect_timeout,
            }));
        }
        if let Ok(group) = connected {
            group.close_in_background();
        }
        warn_about_fallback(control, &problem?.unwrap_or_default());
        Ok(None)
    }
}

fn warn_about_fallback(control: &Group, problem: &str) {
    if control.membership().rank.0 == 0 {
        log_warning!(
            Speed,
            "the ranks cannot use the network of NCCL_SOCKET_IFNAME or GLOO_SOCKET_IFNAME \
             ({problem}), so they use the workers' network until they next change; check its \
             cables, MTU and firewall"
        );
    }
}

/// The connections of one world on the fast network.
#[derive(Debug)]
pub(crate) struct FastLinks {
    pub(crate) group: Group,
    network: Arc<FastNetwork>,
    detect_timeout: Duration,
}

impl FastLinks {
    /// Converts an error of these connections. A peer that `control` still reaches is not lost.
    pub(crate) fn explain(&self, error: Error, control: &mut Group) -> Error {
        let Error::PeerLost {
            reason: LossReason::Silent | LossReason::Closed(_),
            ..
        } = error
        else {
            return error;
        };
        // The heartbeats of the two groups are up to a quarter of the timeout apart.
        let on_control = control.watch(self.detect_timeout / 2).err();
        let is_lost = |error: &Error| {
            let is_reported = matches!(
                error,
                Error::PeerLost {
                    reason: LossReason::Reported { .. },
                    ..
                }
            );
            is_reported || !error.suspected_ranks().is_empty()
        };
        if let Some(lost) = on_control.filter(is_lost) {
            return lost;
        }
        // A process that exits closes both connections, and the world may be revoked in between.
        if matches!(
            error,
            Error::PeerLost {
                reason: LossReason::Closed(_),
                ..
            }
        ) && control.failure() == Some(&Error::Revoked)
        {
            return error;
        }
        let generation = self.group.membership().generation.0;
        self.network
            .recent_failures()
            .insert(generation, Instant::now());
        Error::Transfer {
            detail: error.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the name of the interface that these variables select.
    fn selected(variables: &[(&str, &str)]) -> Option<String> {
        let interfaces = [
            ("127.0.0.1", "lo"),
            ("172.17.0.1", "docker0"),
            ("10.0.0.5", "eth0"),
            ("fe80::1", "eth1"),
            ("10.1.0.5", "eth1"),
            ("10.2.0.5", "ib0"),
        ];
        let interfaces = interfaces.map(|(ip, name)| (ip.parse().unwrap(), name.to_owned()));
        let variable = |name: &str| {
            let (_, value) = variables.iter().find(|(other, _)| *other == name)?;
            Some((*value).to_owned())
        };
        let address = select([10, 0, 0, 5].into(), variable, &interfaces)?;
        assert!(address.is_ipv4());
        let mut interfaces = interfaces.into_iter();
        interfaces.find_map(|(ip, name)| (ip == address).then_some(name))
    }

    #[test]
    fn patterns_of_nccl_select_another_network_than_the_workers() {
        for (pattern, expected) in [
            ("eth1", Some("eth1")),
            ("ib", Some("ib0")),
            ("ib1,ib0,eth", Some("ib0")),
            ("=eth1", Some("eth1")),
            ("^lo,docker,eth", Some("ib0")),
            ("=ib", None),
            ("eth", None),
            ("^lo,docker", None),
            ("^=docker0", None),
            ("lo", None),
            ("missing,", None),
            ("", None),
        ] {
            let name = selected(&[("NCCL_SOCKET_IFNAME", pattern)]);
            assert_eq!(name.as_deref(), expected, "{pattern}");
        }
    }

    #[test]
    fn muster_interface_precedes_nccl_and_nccl_precedes_gloo() {
        let gloo = ("GLOO_SOCKET_IFNAME", "eth1,ib0");
        let nccl = ("NCCL_SOCKET_IFNAME", "ib");
        assert_eq!(selected(&[gloo]).as_deref(), Some("eth1"));
        assert_eq!(selected(&[gloo, nccl]).as_deref(), Some("ib0"));
        assert_eq!(selected(&[gloo, nccl, ("MUSTER_INTERFACE", "eth0")]), None);
        assert_eq!(selected(&[("GLOO_SOCKET_IFNAME", "ib")]), None);
    }
}
