//! Connects a rank to the other ranks of its world. The hosts are always connected, and the devices
//! are connected if possible.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::ids::{Generation, History, RankId};
use muster_collective::tcp::{self, Token};
use muster_collective::{DirectPeers, Error, Group, Membership, Revoker, TopologyOptions};
use muster_proto::v1;
use muster_rank_engine::machine::Cause;
use muster_rank_engine::process;
use muster_rank_engine::{Connector, RankError};
use muster_trainer::ProgramFingerprint;

use crate::devices;
use crate::environment;
use crate::failpoints;
use crate::fast_network::{FastConnector, FastLinks};
use crate::link_monitor::LinkMonitor;
use crate::program_fingerprint;
use crate::shared::Shared;
use crate::transport;
use crate::world_links::WorldLinks;

/// The minimum vector length for overlapping the reduction with the backward pass. A shorter vector
/// has too few chunks for any to be sent early. With shared memory, no data moves while the rank
/// computes, so starting early would only add a copy.
const MIN_OVERLAP_ELEMENTS: usize = 1 << 18;

/// Connects a rank to the other ranks of one world.
pub(crate) struct WorldConnector {
    pub(crate) shared: Arc<Shared>,
    pub(crate) listener: Arc<tcp::Listener>,
    pub(crate) membership: Membership,
    pub(crate) token: Token,
    pub(crate) revoker: Revoker,
    pub(crate) fast: FastConnector,
    pub(crate) detect_timeout: Duration,
    pub(crate) timeout: Duration,
    pub(crate) device: devices::Connector,
    pub(crate) link_monitor: Option<LinkMonitor>,
    /// The libraries, data and initial state of the user's program, if the rank runs one.
    pub(crate) fingerprint: Option<ProgramFingerprint>,
}

/// Returns the assigned rank's membership in its world.
pub(crate) fn membership(assignment: &v1::Assignment) -> Membership {
    Membership {
        history: History(assignment.history),
        generation: Generation(assignment.generation),
        rank: RankId(assignment.rank),
        size: assignment.num_ranks(),
    }
}

/// Returns the token that authenticates the ranks of a world to each other.
pub(crate) fn token(assignment: &v1::Assignment) -> Result<Token, RankError> {
    let token: [u8; 16] = assignment.world_token[..]
        .try_into()
        .map_err(|_| RankError::Failed("the world's token is not 16 bytes long".to_owned()))?;
    Ok(Token(token))
}

/// Parses the addresses of the ranks.
pub(crate) fn parse(addresses: &[String]) -> Result<Vec<SocketAddr>, RankError> {
    let parsed: Result<_, _> = addresses.iter().map(|address| address.parse()).collect();
    parsed.map_err(|_| RankError::Failed(format!("invalid peer addresses: {addresses:?}")))
}

impl WorldConnector {
    fn connect_fast(
        &self,
        control: &mut Group,
        direct_peers: DirectPeers,
    ) -> Result<Option<FastLinks>, RankError> {
        let options = TopologyOptions::new(self.membership, direct_peers);
        let connected = self.fast.connect(
            control,
            options,
            self.token,
            self.detect_timeout,
            self.timeout,
        );
        connected.map_err(|error| {
            let generation = self.membership.generation.0;
            self.shared
                .update(|control| control.on_collective_error(generation, &error))
        })
    }

    /// Closes the world, and names the address of a peer on another machine that does not answer.
    fn on_connect_error(&self, error: &Error, addresses: &[SocketAddr]) -> RankError {
        let generation = self.membership.generation.0;
        let lost: Vec<u32> = error.suspected_ranks().iter().map(|rank| rank.0).collect();
        let mut peers = lost.iter().filter_map(|rank| addresses.get(*rank as usize));
        let remote = peers.find(|peer| peer.ip() != self.listener.addr().ip());
        self.shared.update(|control| {
            if let Some(address) = remote {
                let cause = Cause {
                    lost,
                    reason: format!("{error} (cannot connect to {address})"),
                    ..Cause::default()
                };
                control.machine().close(generation, cause);
            }
            control.on_collective_error(generation, error)
        })
    }
}

impl Connector for WorldConnector {
    type Links = WorldLinks;

    fn revoker(&self) -> process::Revoker {
        let revokers = [self.revoker.clone(), self.fast.revoker.clone()];
        process::Revoker(Box::new(move || revokers.iter().for_each(Revoker::revoke)))
    }

    async fn connect(
        self,
        addresses: Vec<String>,
        direct_peers: DirectPeers,
        has_state: bool,
    ) -> Result<WorldLinks, RankError> {
        let overlap = transport::overlap()?;
        let addresses = parse(&addresses)?;
        let mut group = tcp::connect(
            &self.listener,
            TopologyOptions::new(self.membership, direct_peers.clone()),
            &addresses,
            self.token,
            self.detect_timeout,
            &self.revoker,
            self.timeout,
        )
        .map_err(|error| self.on_connect_error(&error, &addresses))?;
        group.extend_timeouts_if(muster_program::skipping::is_wait_excused);
        failpoints::hit(&self.shared, "after rendezvous");
        if let Err(error) = environment::compare(&mut group, has_state, &self.shared, self.timeout)
        {
            group.close_in_background();
            return Err(error);
        }
        if let Some(fingerprint) = self
            .fingerprint
            .as_ref()
            .filter(|_| group.membership().size > 1)
            && let Err(rank_error) = program_fingerprint::compare(
                &mut group,
                fingerprint,
                has_state,
                &self.shared,
                self.timeout,
            )
        {
            group.close_in_background();
            return Err(rank_error);
        }
        // Device links are not encrypted, so an encrypted job uses them only within one machine.
        let spans_machines = addresses
            .iter()
            .any(|peer| peer.ip() != self.listener.addr().ip());
        let monitor = self.link_monitor.clone().filter(|_| spans_machines);
        let connected = monitor.map(|monitor| {
            let program_links = monitor.watch(&mut group, &addresses, self.timeout)?;
            Ok((program_links, self.connect_fast(&mut group, direct_peers)?))
        });
        let (program_links, fast) = match connected.transpose() {
            Ok(Some((program_links, fast))) => (Some(program_links), fast),
            Ok(None) => (None, None),
            Err(error) => {
                group.close_in_background();
                return Err(error);
            }
        };
        let device = if self.listener.is_encrypted() && spans_machines {
            self.device.through_host()
        } else {
            self.device
        };
        let mut links = device.connect(group, has_state, &self.shared, self.timeout)?;
        if let Some(on_sent) = failpoints::after_frames(&self.shared) {
            links.group().set_on_sent(on_sent);
        }
        let group = links.group();
        let has_network = group.counters().num_shared_links < group.topology().peers().len();
        Ok(WorldLinks {
            min_overlap_elements: match overlap {
                Some(true) => 0,
                None if has_network => MIN_OVERLAP_ELEMENTS,
                Some(false) | None => usize::MAX,
            },
            links,
            fast,
            program_links,
            timeout: self.timeout,
        })
    }
}
