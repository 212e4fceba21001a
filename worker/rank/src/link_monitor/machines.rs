//! The machines of a world, with their addresses on all networks. A machine's id is its first rank.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_cluster::ids::RankId;
use muster_collective::{Error, Group};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::sockets::Route;

#[derive(Debug)]
pub(super) struct Machines {
    by_rank: Vec<u32>,
    listeners: Vec<SocketAddr>,
    /// Several machines may have the same address, such as that of a container bridge.
    by_address: BTreeMap<IpAddr, BTreeSet<u32>>,
}

impl Machines {
    /// Exchanges the machines' addresses. `listeners` has the address of each rank.
    pub(super) fn gather(
        group: &mut Group,
        listeners: &[SocketAddr],
        timeout: Duration,
    ) -> Result<Self, Error> {
        let mut first_ranks = BTreeMap::new();
        let by_rank: Vec<u32> = (0..)
            .zip(listeners)
            .map(|(rank, listener)| *first_ranks.entry(listener.ip()).or_insert(rank))
            .collect();
        let mut own = Vec::new();
        if by_rank.contains(&group.membership().rank.0) {
            let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
            own.extend(interfaces.iter().map(if_addrs::Interface::ip));
        }
        let mut by_address: BTreeMap<IpAddr, BTreeSet<u32>> = BTreeMap::new();
        for (machine, addresses) in (0..).zip(all_gather(group, &own, timeout)?) {
            for address in addresses {
                by_address.entry(address).or_default().insert(machine);
            }
        }
        Ok(Self {
            by_rank,
            listeners: listeners.to_vec(),
            by_address,
        })
    }

    pub(super) fn all(&self) -> BTreeSet<u32> {
        self.by_rank.iter().copied().collect()
    }

    pub(super) fn ranks(&self, machine: u32) -> Vec<u32> {
        let ranks = (0..).zip(&self.by_rank);
        let own = ranks.filter(|(_, other)| **other == machine);
        own.map(|(rank, _)| rank).collect()
    }

    /// Returns the route of the connection between two ranks themselves.
    pub(super) fn route(&self, from: RankId, to: RankId) -> Route {
        Route {
            from: self.listeners[from.0 as usize].ip(),
            to: self.listeners[to.0 as usize].ip(),
        }
    }

    /// Returns the sending and the receiving machine, if a route connects two of this world's.
    pub(super) fn ends(&self, route: Route) -> Option<[u32; 2]> {
        let from = self.owner(route.from)?;
        let to = self.owner(route.to)?;
        (from != to).then_some([from, to])
    }

    fn owner(&self, address: IpAddr) -> Option<u32> {
        let owners = self.by_address.get(&address)?;
        owners.first().copied().filter(|_| owners.len() == 1)
    }
}

/// Returns the values of all ranks, in rank order.
pub(crate) fn all_gather<T: Serialize + DeserializeOwned>(
    group: &mut Group,
    own: &T,
    timeout: Duration,
) -> Result<Vec<T>, Error> {
    let own = serde_json::to_vec(own).expect("the messages contain no maps");
    let decode = |(rank, bytes): (u32, Vec<u8>)| {
        serde_json::from_slice(&bytes).map_err(|error| Error::Protocol {
            rank: RankId(rank),
            detail: error.to_string(),
        })
    };
    (0..)
        .zip(group.all_gather(own, timeout)?)
        .map(decode)
        .collect()
}
