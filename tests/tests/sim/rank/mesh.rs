//! Connection setup for a new world. Each rank dials the peers with higher rank numbers. Models
//! `worker/collective/src/tcp/mesh.rs`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use muster_cluster::ids::{Generation, History, RankId};
use muster_collective::{DirectPeers, Error, Membership, Pool, Topology, TopologyOptions};
use muster_proto::v1;
use muster_rank_engine::process::{Connector, Revoker};
use muster_rank_engine::{Process as _, RankError};

use super::super::env::{Env, PlantedBug};
use super::super::group::{Group, Incoming};
use super::super::net::{
    MS, Message, Node, RANK_LATENCY, SECOND, SLOW_RANK_LATENCY, StreamId, Time, Timer,
};
use super::links::{Connections, SimLinks};
use super::port::{RankProcess, Request};
use super::{PendingConnection, Rank, parse_address};

/// How long a rank waits for its peers to connect.
const CONNECT_TIMEOUT: Time = 60 * SECOND;

/// The delay before redialing a peer.
const REDIAL_DELAY: Time = 10 * MS;

/// The connections of a world during setup.
#[derive(Debug)]
pub(super) struct Mesh {
    membership: Membership,
    topology: Arc<Topology>,
    peers: Vec<(u32, u32)>,
    pub(super) streams: BTreeMap<RankId, StreamId>,
    /// The ranks still to be dialed, each with its attempt in progress, if any.
    dials: BTreeMap<RankId, Option<StreamId>>,
    /// Events received before all ranks were connected.
    pub(super) early_events: Vec<Incoming>,
}

impl Mesh {
    fn is_complete(&self) -> bool {
        self.missing_ranks().is_empty()
    }

    fn missing_ranks(&self) -> Vec<RankId> {
        let peers = self.topology.peers().iter().copied();
        peers
            .filter(|rank| !self.streams.contains_key(rank))
            .collect()
    }

    /// Returns the peer that is being dialed on this stream.
    fn dialed_rank(&self, stream: StreamId) -> Option<RankId> {
        let mut dials = self.dials.iter();
        let entry = dials.find(|(_, dial)| **dial == Some(stream));
        entry.map(|(rank, _)| *rank)
    }
}

/// Connects a rank to the other ranks of one world.
pub(crate) struct SimConnector {
    process: RankProcess,
    membership: Membership,
    is_revoked: Arc<AtomicBool>,
}

impl SimConnector {
    pub(super) fn new(process: RankProcess, assignment: &v1::Assignment) -> Self {
        Self {
            process,
            membership: Membership {
                history: History(assignment.history),
                generation: Generation(assignment.generation),
                rank: RankId(assignment.rank),
                size: assignment.num_ranks(),
            },
            is_revoked: Arc::default(),
        }
    }

    /// Returns the result of connection setup, or `None` while it is in progress.
    fn outcome(&self, timer: u64) -> Option<Result<Mesh, Error>> {
        let mut shared = self.process.shared();
        let has_timed_out = shared.has_expired(timer);
        let mesh = shared.mesh.take()?;
        if self.is_revoked.load(Ordering::Relaxed) {
            shared.requests.push(Request::AbortMesh(mesh));
            return Some(Err(Error::Revoked));
        }
        if has_timed_out {
            let waiting_for = mesh.missing_ranks();
            shared.requests.push(Request::AbortMesh(mesh));
            return Some(Err(Error::TimedOut { waiting_for }));
        }
        if mesh.is_complete() {
            shared.timers.remove(&timer);
            return Some(Ok(mesh));
        }
        shared.mesh = Some(mesh);
        None
    }
}

impl Connector for SimConnector {
    type Links = SimLinks;

    fn revoker(&self) -> Revoker {
        let is_revoked = Arc::clone(&self.is_revoked);
        Revoker(Box::new(move || is_revoked.store(true, Ordering::Relaxed)))
    }

    async fn connect(
        self,
        addresses: Vec<String>,
        direct_peers: DirectPeers,
        _has_state: bool,
    ) -> Result<SimLinks, RankError> {
        let peers = addresses
            .iter()
            .map(|address| parse_address(address).unwrap());
        let peers: Vec<(u32, u32)> = peers.collect();
        let hosts: Vec<u32> = peers.iter().map(|(_, host)| *host).collect();
        let options = TopologyOptions {
            membership: self.membership,
            direct_peers,
            radix: self.process.shared().collective.radix,
        };
        let topology = Arc::new(Topology::new(options, &hosts).unwrap());
        let higher = topology.peers().range(self.membership.rank..);
        let timer = {
            let mut shared = self.process.shared();
            shared.mesh = Some(Mesh {
                membership: self.membership,
                topology: Arc::clone(&topology),
                peers,
                streams: BTreeMap::new(),
                dials: higher.map(|rank| (*rank, None)).collect(),
                early_events: Vec::new(),
            });
            shared.requests.push(Request::ConnectMesh);
            shared.start_timer((CONNECT_TIMEOUT, CONNECT_TIMEOUT))
        };
        let connected = poll_fn(|_| self.outcome(timer).map_or(Poll::Pending, Poll::Ready));
        let mesh = connected.await.map_err(|error| {
            let generation = self.membership.generation.0;
            self.process
                .update(|control| control.on_collective_error(generation, &error))
        })?;
        let accepts_any_generation = self.process.shared().bug == PlantedBug::IgnoreGeneration;
        let is_revoked = Arc::clone(&self.is_revoked);
        let mut group = Group::new(
            topology,
            Pool::default(),
            accepts_any_generation,
            is_revoked,
        );
        for incoming in mesh.early_events {
            group.receive(incoming);
        }
        let stream_ids = mesh.streams.values().copied().collect();
        self.process.request(Request::WatchSilence(stream_ids));
        let streams = mesh
            .streams
            .into_iter()
            .map(|(rank, stream)| (stream, rank));
        let connections = Rc::new(RefCell::new(Connections {
            group,
            streams: streams.collect(),
        }));
        self.process.shared().groups.push(Rc::clone(&connections));
        Ok(SimLinks {
            process: self.process,
            connections,
        })
    }
}

impl Rank {
    /// Starts dialing the peers with higher rank numbers.
    pub(super) fn begin_mesh(&self, env: &mut Env) {
        let shared = self.shared();
        let Some(mesh) = shared.as_ref().and_then(|shared| shared.mesh.as_ref()) else {
            return;
        };
        let generation = mesh.membership.generation.0;
        for RankId(rank) in mesh.dials.keys() {
            let timer = Timer::Dial {
                generation,
                rank: *rank,
            };
            env.net.set_timer(self.node(), 0, timer);
        }
    }

    /// Aborts connection setup and closes its streams.
    pub(super) fn abort_mesh(&self, mesh: &Mesh, env: &mut Env) {
        for stream in mesh.streams.values().chain(mesh.dials.values().flatten()) {
            env.net.close(self.node(), *stream);
        }
    }

    pub(super) fn dial(&mut self, generation: u64, rank: RankId, env: &mut Env) {
        let node = self.node();
        let host = self.host;
        let mut shared = self.shared();
        let mesh = shared.as_mut().and_then(|shared| shared.mesh.as_mut());
        let Some(mesh) = mesh.filter(|mesh| mesh.membership.generation.0 == generation) else {
            return;
        };
        let Some(dial) = mesh.dials.get_mut(&rank) else {
            return;
        };
        let (pid, peer_host) = mesh.peers[rank.0 as usize];
        let ends = [node, Node::Rank { pid }];
        let is_slow = env.net.rng.chance(8);
        let latency = if is_slow {
            SLOW_RANK_LATENCY
        } else {
            RANK_LATENCY
        };
        let stream = env.net.open(ends, Some([host, peer_host]), latency);
        *dial = Some(stream);
        let message = Message::Dial {
            history: mesh.membership.history.0,
            generation,
            from: mesh.membership.rank.0,
        };
        drop(shared);
        self.peers.insert(stream, pid);
        env.net.send(node, stream, message);
    }

    /// Schedules a redial after a failed connection attempt. Returns `false` if the stream was not
    /// such an attempt.
    pub(super) fn on_dial_closed(&mut self, stream: StreamId, env: &mut Env) -> bool {
        let mut shared = self.shared();
        let Some(mesh) = shared.as_mut().and_then(|shared| shared.mesh.as_mut()) else {
            return false;
        };
        let Some(rank) = mesh.dialed_rank(stream) else {
            return false;
        };
        mesh.dials.insert(rank, None);
        let generation = mesh.membership.generation.0;
        let rank = rank.0;
        env.net
            .set_timer(self.node(), REDIAL_DELAY, Timer::Dial { generation, rank });
        true
    }

    pub(super) fn on_welcome(&mut self, stream: StreamId, env: &mut Env) {
        let mut shared = self.shared();
        let mesh = shared.as_mut().and_then(|shared| shared.mesh.as_mut());
        let accepted = mesh.and_then(|mesh| {
            let rank = mesh.dialed_rank(stream)?;
            mesh.dials.remove(&rank);
            mesh.streams.insert(rank, stream);
            Some(())
        });
        if accepted.is_none() {
            env.net.close(self.node(), stream);
        }
    }

    /// Accepts the pending connections that belong to this world and refuses the rest. Connections
    /// stay pending while no setup is in progress.
    pub(super) fn accept_pending(&mut self, env: &mut Env) {
        let node = self.node();
        let pending = std::mem::take(&mut self.pending);
        let mut shared = self.process.as_ref().map(RankProcess::shared);
        let Some(mesh) = shared.as_mut().and_then(|shared| shared.mesh.as_mut()) else {
            drop(shared);
            self.pending = pending;
            return;
        };
        let membership = mesh.membership;
        for PendingConnection {
            stream,
            history,
            generation,
            from,
        } in pending
        {
            let is_ours = history == membership.history.0
                && generation == membership.generation.0
                && from < membership.rank.0;
            if !is_ours {
                env.net.send(node, stream, Message::Refused);
                env.net.close(node, stream);
                continue;
            }
            let (pid, _) = mesh.peers[from as usize];
            self.peers.insert(stream, pid);
            env.net.send(node, stream, Message::Welcome);
            if let Some(older) = mesh.streams.insert(RankId(from), stream) {
                env.net.close(node, older);
            }
        }
    }
}
