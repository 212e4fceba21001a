//! The connections of a rank with the others of its world, as its engine uses them: among hosts, and where the
//! ranks' devices are connected, among those.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::ids::{Generation, History, RankId};
use muster_collective::tcp::{self, Token};
use muster_collective::{Membership, Revoker};
use muster_proto::v1;
use muster_rank_engine::process;
use muster_rank_engine::{Connector, Trouble};
use muster_trainer::Origin;

use crate::devices;
use crate::failpoints;
use crate::origin;
use crate::shared::Shared;
use crate::transport;
use crate::world_links::WorldLinks;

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
