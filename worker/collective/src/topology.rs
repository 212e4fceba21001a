//! The topology of a world: which ranks are linked, and the spanning trees along which collective
//! operations send their data.
//!
//! Ranks are sorted by host and arranged in nested groups of at most `radix` members: first within
//! each host, then across hosts. Every rank is the root of one spanning tree. In that tree, each
//! group is represented by the member whose position in the group matches the root's position in
//! the root's group. A rank therefore talks only to its counterparts in sibling groups, at most
//! `radix - 1` per level if the groups have equal sizes. Taken together, the trees form the pattern
//! of recursive halving and doubling.
//!
//! ```text
//! radix 2, the tree rooted at rank 1:    hosts   [0 1] [2 3]      0 -> 1,  2 -> 3,  3 -> 1
//! ```
//!
//! A world of at most `radix / 2` ranks is *flat*: it forms one group regardless of hosts, so all
//! ranks are linked and every tree is a star. The topology never affects results.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use muster_cluster::RankId;

use crate::error::Error;
use crate::membership::Membership;

/// The default maximum number of members in a group.
const RADIX: usize = 8;

/// The ranks with which a rank exchanges point-to-point messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectPeers {
    /// Every other rank.
    All,
    /// These ranks. Each of them must list this rank too.
    Only(BTreeSet<RankId>),
}

/// The inputs to a [`Topology`], apart from the ranks' hosts.
#[derive(Clone, Debug)]
pub struct TopologyOptions {
    /// This rank and its world.
    pub membership: Membership,
    /// The ranks to link with in addition to the neighbors in the spanning trees.
    pub direct_peers: DirectPeers,
    /// The maximum number of members in a group: a power of two, and the same on all ranks.
    pub radix: usize,
}

impl TopologyOptions {
    /// Returns options with the default radix.
    #[must_use]
    pub fn new(membership: Membership, direct_peers: DirectPeers) -> Self {
        Self {
            membership,
            direct_peers,
            radix: RADIX,
        }
    }
}

impl From<Membership> for TopologyOptions {
    /// Links every pair of ranks.
    fn from(membership: Membership) -> Self {
        Self::new(membership, DirectPeers::All)
    }
}

/// One rank's view of its world's topology.
#[derive(Debug)]
pub struct Topology {
    membership: Membership,
    /// The ranks sorted by host. Every group is a contiguous range of *positions* in this list.
    order: Vec<RankId>,
    /// This rank's place in each spanning tree, indexed by the tree's root.
    routes: Vec<Route>,
    peers: BTreeSet<RankId>,
    is_flat: bool,
    num_levels: usize,
    /// The distance between the owners of consecutive pieces.
    owner_stride: usize,
}

/// A rank's place in one spanning tree.
#[derive(Debug)]
pub(crate) struct Route {
    /// The next rank towards the root, or `None` at the root.
    pub(crate) parent: Option<RankId>,
    /// The children, from the highest level to the lowest.
    pub(crate) children: Vec<Child>,
    /// The positions of the ranks in this rank's branch: itself and its descendants.
    pub(crate) branch: Range<usize>,
}

/// A child in a spanning tree.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) rank: RankId,
    /// The positions of the ranks in the child's branch, including itself.
    pub(crate) branch: Range<usize>,
    /// The level at which the child joins its parent; 0 for a leaf in the parent's own group.
    pub(crate) level: usize,
    /// Whether the branch is a single rank, or runs on one host other than its parent's. Only then
    /// can a late frame from the child be attributed to the child's machine.
    pub(crate) is_attributable: bool,
}

impl Topology {
    /// Computes the topology. `hosts` identifies each rank's machine, in rank order, and every rank
    /// must pass the same grouping.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the arguments are inconsistent.
    pub fn new<H: Ord>(options: impl Into<TopologyOptions>, hosts: &[H]) -> Result<Self, Error> {
        let options = options.into();
        options.validate(hosts.len())?;
        let membership = options.membership;
        let mut first_ranks = BTreeMap::new();
        let mut order: Vec<(RankId, RankId)> = (hosts.iter().zip(membership.ranks()))
            .map(|(host, rank)| (*first_ranks.entry(host).or_insert(rank), rank))
            .collect();
        // With only a few ranks, the added latency of forwarding outweighs the saved traffic.
        let is_flat = order.len() <= options.radix / 2;
        if is_flat {
            order.iter_mut().for_each(|(host, _)| *host = RankId(0));
        }
        order.sort_unstable();
        let (hosts, order): (Vec<RankId>, Vec<RankId>) = order.into_iter().unzip();
        let hierarchy = Hierarchy::new(&hosts, options.radix);
        let mut positions = vec![0; order.len()];
        for (position, rank) in order.iter().enumerate() {
            positions[Membership::index(*rank)] = position;
        }
        let position = positions[Membership::index(membership.rank)];
        let routes: Vec<Route> = positions
            .iter()
            .map(|root| hierarchy.route(position, *root, &order, &hosts))
            .collect();
        let mut peers = match options.direct_peers {
            DirectPeers::All => membership.peers().collect(),
            DirectPeers::Only(peers) => peers,
        };
        for route in &routes {
            peers.extend(route.parent);
            peers.extend(route.children.iter().map(|child| child.rank));
        }
        Ok(Self {
            num_levels: hierarchy.levels.len(),
            owner_stride: golden_stride(order.len()),
            is_flat,
            membership,
            order,
            routes,
            peers,
        })
    }

    /// Returns this rank and its world.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.membership
    }

    /// Returns the ranks that this rank is linked with.
    #[must_use]
    pub fn peers(&self) -> &BTreeSet<RankId> {
        &self.peers
    }

    /// Returns this rank's parent in the tree rooted at rank 0, or `None` on rank 0.
    #[must_use]
    pub fn parent(&self) -> Option<RankId> {
        self.routes[0].parent
    }

    /// Returns this rank's children in the tree rooted at rank 0.
    #[must_use]
    pub fn children(&self) -> Vec<RankId> {
        let children = self.routes[0].children.iter();
        children.map(|child| child.rank).collect()
    }

    pub(crate) fn is_flat(&self) -> bool {
        self.is_flat
    }

    pub(crate) fn num_levels(&self) -> usize {
        self.num_levels
    }

    /// Returns this rank's place in the tree rooted at `root`, which must be a rank of the world.
    pub(crate) fn route(&self, root: RankId) -> &Route {
        &self.routes[Membership::index(root)]
    }

    /// Returns the ranks at these positions.
    pub(crate) fn ranks(&self, positions: &Range<usize>) -> &[RankId] {
        &self.order[positions.clone()]
    }

    /// Returns the rank that sums piece number `slot` of every stripe (a fixed-size range of the
    /// vector). Consecutive slots are spread over groups at every level, so that a vector with few
    /// pieces still loads all hosts evenly.
    pub(crate) fn owner(&self, slot: usize) -> RankId {
        let stride = if self.is_flat() { 1 } else { self.owner_stride };
        self.order[slot * stride % self.order.len()]
    }

    /// Returns each child to which a delay can be attributed, with the number of ranks in its
    /// branch.
    pub(crate) fn attributable_branches(&self) -> BTreeMap<RankId, usize> {
        let children = self.routes.iter().flat_map(|route| &route.children);
        children
            .filter(|child| child.is_attributable)
            .map(|child| (child.rank, child.branch.len()))
            .collect()
    }
}

impl TopologyOptions {
    fn validate(&self, num_hosts: usize) -> Result<(), Error> {
        let Membership { rank, size, .. } = self.membership;
        let is_peer = |peer: &RankId| peer.0 < size && *peer != rank;
        let detail = if let Some(detail) = self.membership.validation_error() {
            detail
        } else if num_hosts != self.membership.len() {
            format!("got {num_hosts} addresses for a world of {size} ranks")
        } else if self.radix < 2 || !self.radix.is_power_of_two() {
            format!("the radix is {}: expected 2, 4, 8, ...", self.radix)
        } else if let DirectPeers::Only(peers) = &self.direct_peers
            && let Some(peer) = peers.iter().find(|peer| !is_peer(peer))
        {
            format!("rank {peer} is not a peer of rank {rank} in a world of {size} ranks")
        } else {
            return Ok(());
        };
        Err(Error::Invalid { detail })
    }
}

/// Nested groups. The *members* of level 0 are positions, and those of each higher level are the
/// groups of the level below.
struct Hierarchy {
    /// For each level, the bounds of its groups: group `g` has the members
    /// `bounds[g]..bounds[g+1]`.
    levels: Vec<Vec<usize>>,
}

impl Hierarchy {
    /// Builds the groups from each position's host.
    fn new(hosts: &[RankId], radix: usize) -> Self {
        let mut counts: Vec<usize> = hosts.chunk_by(PartialEq::eq).map(<[_]>::len).collect();
        let mut levels = Vec::new();
        while counts != [1] {
            if counts.iter().all(|count| *count == 1) {
                counts = vec![counts.len()];
            }
            let mut bounds = vec![0];
            let mut start = 0;
            for count in &mut counts {
                // With a power of two, only the lowest level has groups of unequal size, and the
                // groups line up with the subtrees of the canonical reduction tree.
                let num_groups = count.div_ceil(radix).next_power_of_two();
                bounds.extend((1..=num_groups).map(|group| start + *count * group / num_groups));
                start += std::mem::replace(count, num_groups);
            }
            levels.push(bounds);
        }
        Self { levels }
    }

    /// Returns, for each level, the member that contains `position` and the members of its group.
    fn path(&self, position: usize) -> impl Iterator<Item = (usize, Range<usize>)> {
        self.levels.iter().scan(position, |member, bounds| {
            let group = bounds.partition_point(|bound| bound <= member) - 1;
            let member = std::mem::replace(member, group);
            Some((member, bounds[group]..bounds[group + 1]))
        })
    }

    /// Returns the positions within a member of `level`.
    fn positions(&self, level: usize, member: usize) -> Range<usize> {
        let lower = self.levels[..level].iter().rev();
        lower.fold(member..member + 1, |range, bounds| {
            bounds[range.start]..bounds[range.end]
        })
    }

    /// Returns the position that represents a member of `level`. `digits` holds the root's index
    /// within its group at each level.
    fn representative(&self, level: usize, member: usize, digits: &[usize]) -> usize {
        let lower = self.levels[..level].iter().zip(digits).rev();
        lower.fold(member, |group, (bounds, digit)| {
            bounds[group] + digit % (bounds[group + 1] - bounds[group])
        })
    }

    /// Returns the place of `position` in the tree rooted at position `root`.
    fn route(&self, position: usize, root: usize, order: &[RankId], hosts: &[RankId]) -> Route {
        let digits = self.path(root).map(|(member, group)| member - group.start);
        let digits: Vec<usize> = digits.collect();
        let mut route = Route {
            parent: None,
            children: Vec::new(),
            branch: position..position + 1,
        };
        for (level, (member, group)) in self.path(position).enumerate() {
            let leader = group.start + digits[level] % group.len();
            if leader != member {
                route.parent = Some(order[self.representative(level, leader, &digits)]);
                break;
            }
            // Start after this rank, so that not all ranks send to the same peer first.
            let siblings = (member + 1..group.end).chain(group.start..member);
            let children = siblings.map(|sibling| {
                let branch = self.positions(level, sibling);
                Child {
                    rank: order[self.representative(level, sibling, &digits)],
                    is_attributable: branch.len() == 1
                        || hosts[branch.start] == hosts[branch.end - 1]
                            && hosts[branch.start] != hosts[position],
                    branch,
                    level,
                }
            });
            route.children.splice(..0, children);
            route.branch =
                self.positions(level, group.start).start..self.positions(level, group.end - 1).end;
        }
        route
    }
}

/// Returns the first number of at least `size / 1.618` that is coprime to `size`. Its multiples
/// visit every position, and any prefix of them is spread evenly.
fn golden_stride(size: usize) -> usize {
    let is_coprime = |stride: &usize| {
        (2..=*stride).all(|factor| !stride.is_multiple_of(factor) || !size.is_multiple_of(factor))
    };
    ((size * 618 / 1000).max(1)..size)
        .find(is_coprime)
        .unwrap_or(1)
}

#[cfg(test)]
mod tests;
