//! The connections of a rank with the others of its world, as its engine uses them: among hosts, and where the
//! ranks' devices are connected, among those.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::ids::{Generation, History, RankId, ShardId};
use muster_collective::tcp::{self, Token};
use muster_collective::{Error, Group, Membership, Operation, Revoker};
use muster_proto::v1;
use muster_rank_engine::process::{self, StepSum, Summed};
use muster_rank_engine::{Connector, Held, Reduced, Trouble};
use muster_trainer::Origin;

use crate::devices::{self, Links};
use crate::failpoints;
use crate::origin;
use crate::shared::Shared;
use crate::transport;

/// A shorter vector has too few stripes for one to leave early. Through shared memory nothing travels while the rank
/// computes, and beginning ahead only costs a copy.
const MIN_OVERLAPPED: usize = 1 << 18;

/// What connects a rank with the others of one world.
pub(crate) struct WorldConnector {
    pub(crate) shared: Arc<Shared>,
    pub(crate) listener: Arc<tcp::Listener>,
    pub(crate) membership: Membership,
    pub(crate) token: Token,
    pub(crate) revoker: Revoker,
    pub(crate) detect: Duration,
    pub(crate) timeout: Duration,
    pub(crate) device: devices::Connector,
    /// Where the bits of a program come from, if the rank has one.
    pub(crate) origin: Option<Origin>,
}

/// The connections of one world.
#[derive(Debug)]
pub(crate) struct WorldLinks {
    links: Links,
    /// Reductions of so many elements, or more, begin during the backward pass.
    overlaps_from: usize,
    timeout: Duration,
}

/// The rank of an assignment among the others.
pub(crate) fn membership(assignment: &v1::Assignment) -> Membership {
    Membership {
        history: History(assignment.history),
        generation: Generation(assignment.generation),
        rank: RankId(assignment.rank),
        size: assignment.num_ranks(),
    }
}

/// The token by which the ranks of a world know each other.
pub(crate) fn token(assignment: &v1::Assignment) -> Result<Token, Trouble> {
    let token: [u8; 16] = assignment.world_token[..]
        .try_into()
        .map_err(|_| Trouble::Failed("the token of this world is not 16 bytes".to_owned()))?;
    Ok(Token(token))
}

/// The addresses of ranks.
pub(crate) fn parse(addresses: &[String]) -> Result<Vec<SocketAddr>, Trouble> {
    let parsed: Result<_, _> = addresses.iter().map(|address| address.parse()).collect();
    parsed.map_err(|_| {
        Trouble::Failed(format!(
            "the peers' addresses {addresses:?} are no addresses"
        ))
    })
}

impl Connector for WorldConnector {
    type Links = WorldLinks;

    fn revoker(&self) -> process::Revoker {
        let revoker = self.revoker.clone();
        process::Revoker(Box::new(move || revoker.revoke()))
    }

    async fn connect(self, addresses: Vec<String>, has_state: bool) -> Result<WorldLinks, Trouble> {
        let generation = self.membership.generation.0;
        let overlap = transport::overlap()?;
        let mut group = tcp::connect(
            &self.listener,
            self.membership,
            &parse(&addresses)?,
            self.token,
            self.detect,
            &self.revoker,
            self.timeout,
        )
        .map_err(|error| {
            self.shared
                .tell(|control| control.closed_by(generation, &error))
        })?;
        failpoints::at(&self.shared, "met");
        if let Some(origin) = self.origin.as_ref().filter(|_| group.world().size > 1)
            && let Err(trouble) =
                origin::compare(&mut group, origin, has_state, &self.shared, self.timeout)
        {
            group.retire();
            return Err(trouble);
        }
        let mut links = self
            .device
            .connect(group, has_state, &self.shared, self.timeout)?;
        if let Some(on_sent) = failpoints::behind_frames(&self.shared) {
            links.group().set_on_sent(on_sent);
        }
        let group = links.group();
        let has_network = group.counters().num_shared_links + 1 < group.world().size as usize;
        Ok(WorldLinks {
            overlaps_from: match overlap {
                Some(true) => 0,
                None if has_network => MIN_OVERLAPPED,
                Some(false) | None => usize::MAX,
            },
            links,
            timeout: self.timeout,
        })
    }
}

impl WorldLinks {
    fn group(&mut self) -> (&mut Group, Duration) {
        (self.links.group(), self.timeout)
    }

    /// The sum over the host.
    fn reduce_on_host(&mut self, sum: StepSum<'_>) -> Result<Summed, Error> {
        let (group, timeout) = self.group();
        let unreadable = |error: &dyn std::error::Error| Error::Invalid {
            what: error.to_string(),
        };
        let operation = Operation {
            step: sum.step,
            num_shards: sum.num_shards,
            num_elements: sum.held.num_elements(),
            holdings: sum.holdings,
            mine: sum.held.subtrees().map_err(|error| unreadable(&error))?,
            note: sum.note,
        };
        group.set_pool(sum.pool.clone());
        let reduced = group.all_reduce(operation, timeout)?;
        Ok((Reduced::Host(reduced.vector), reduced.notes))
    }
}

impl process::Links for WorldLinks {
    async fn send(&mut self, to: RankId, bytes: Vec<u8>) -> Result<(), Error> {
        let (group, timeout) = self.group();
        group.send(to, bytes, timeout)
    }

    async fn recv(&mut self, from: RankId) -> Result<Vec<u8>, Error> {
        let (group, timeout) = self.group();
        group.recv(from, timeout)
    }

    async fn send_vector(&mut self, to: RankId, values: &[f32]) -> Result<(), Error> {
        let (group, timeout) = self.group();
        group.send_vector(to, values, timeout)
    }

    async fn recv_vector(&mut self, from: RankId, len: usize) -> Result<Vec<f32>, Error> {
        let (group, timeout) = self.group();
        group.recv_vector(from, len, timeout)
    }

    async fn all_gather(&mut self, mine: Vec<u8>) -> Result<Vec<Vec<u8>>, Error> {
        let (group, timeout) = self.group();
        group.all_gather(mine, timeout)
    }

    async fn reduce(&mut self, sum: StepSum<'_>) -> Result<Summed, Error> {
        if self.links.group().world().size == 1
            && let Some(whole) = sum.held.whole_on_device(sum.num_shards)
        {
            let notes = self.all_gather(sum.note).await?;
            return Ok((Reduced::Device(whole), notes));
        }
        match devices::reduce(&mut self.links, &sum, self.timeout)? {
            Some(reduced) => Ok(reduced),
            None => self.reduce_on_host(sum),
        }
    }

    fn begin_ahead(&mut self, sum: StepSum<'_>, last: ShardId) {
        let num_elements = sum.held.num_elements();
        if matches!(sum.held, Held::Host(_))
            && num_elements >= self.overlaps_from
            && sum.trainer.chain().is_ok()
        {
            let outline = Operation {
                step: sum.step,
                num_shards: sum.num_shards,
                holdings: sum.holdings,
                num_elements,
                ..Operation::default()
            };
            self.links.group().set_pool(sum.pool.clone());
            self.links.group().begin_ahead(&outline, last);
        }
    }

    fn bring_ahead(&mut self, held: &Held, at: usize, values: &[f32]) {
        if let Held::Host(sums) = held {
            self.links.group().bring_ahead(&sums.subtrees(), at, values);
        }
    }

    fn awaited(&mut self) -> Option<(RankId, Duration)> {
        self.links.group().awaited()
    }

    fn retire(mut self) {
        let group = self.links.group();
        let refused = &group.counters().refused;
        if !refused.is_empty() {
            let generation = group.world().generation.0;
            tracing::warn!(generation, ?refused, "frames that do not belong here came");
        }
        self.links.retire();
    }
}
