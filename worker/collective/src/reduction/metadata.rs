//! The all-gather of the ranks' metadata, which also serves as the operation's barrier.
//!
//! Metadata reaches the other ranks in one of two ways:
//!
//! - **Broadcast** along the spanning tree rooted at the sender. Every rank receives each byte
//!   once, and the load is spread over all links, but every rank receives a separate frame per
//!   sender. This is used for large payloads, and for all payloads if the topology is flat (small
//!   enough that all ranks are linked directly).
//! - **In a bundle,** which collects the entries of a branch (a rank and its descendants) on the
//!   way up the tree rooted at rank 0, and carries all entries back down. Each rank sends one
//!   bundle up and receives one.
//!
//! A bundle has one entry per rank, in the topology's order: a little-endian `u32` length and that
//! many bytes. The special length [`BROADCAST`] is followed by no bytes, and means that the
//! metadata is broadcast.

use std::sync::Arc;

use bytes::Bytes;
use muster_cluster::RankId;

use super::{AllMetadata, Outgoing};
use crate::frame::{self, Body, Part, Reassembler};
use crate::membership::Membership;
use crate::topology::{Child, Route, Topology};

/// The maximum length of metadata in a bundle.
const MAX_BUNDLED_BYTES: usize = 8 << 10;
const BROADCAST: u32 = u32::MAX;

/// One rank's progress in the exchange.
#[derive(Debug)]
pub(super) struct MetadataExchange {
    topology: Arc<Topology>,
    /// This rank's metadata.
    local: Bytes,
    /// Whether this rank broadcasts its metadata.
    pub(super) broadcasts: bool,
    is_started: bool,
    /// Every rank's metadata, in rank order.
    all: Vec<Payload>,
    num_missing: usize,
    /// The number of peers from which no part of a broadcast has arrived.
    num_not_started: usize,
    /// The bundle of each child, in the route's order.
    from_children: Vec<Payload>,
    /// The complete bundle, with the entries of all ranks.
    from_parent: Payload,
}

/// A byte string that arrives in parts.
#[derive(Debug)]
enum Payload {
    Partial(Reassembler),
    Complete(Bytes),
}

impl Payload {
    fn missing(count: usize) -> Vec<Self> {
        let missing = std::iter::repeat_with(|| Self::Partial(Reassembler::default()));
        missing.take(count).collect()
    }

    fn get(&self) -> Option<&[u8]> {
        match self {
            Self::Partial(_) => None,
            Self::Complete(bytes) => Some(&bytes[..]),
        }
    }

    /// Adds a part, and returns whether it was the last one.
    fn add(&mut self, part: &Part) -> Result<bool, String> {
        let Self::Partial(reassembler) = self else {
            return Err("received metadata twice".to_owned());
        };
        let complete = reassembler.add_shared(part).map_err(|()| {
            let index = part.part;
            let count = part.num_parts;
            format!("received metadata part {index} of {count} out of order")
        })?;
        Ok(complete
            .map(|bytes| *self = Self::Complete(bytes))
            .is_some())
    }
}

impl MetadataExchange {
    pub(super) fn new(topology: &Arc<Topology>) -> Self {
        let size = topology.membership().len();
        let is_flat = topology.is_flat();
        let num_children = topology.route(RankId(0)).children.len();
        Self {
            topology: Arc::clone(topology),
            local: Bytes::new(),
            broadcasts: is_flat,
            is_started: false,
            all: Payload::missing(size),
            num_missing: size - 1,
            num_not_started: size - 1,
            from_children: Payload::missing(if is_flat { 0 } else { num_children }),
            from_parent: Payload::Partial(Reassembler::default()),
        }
    }

    /// Sets this rank's metadata. Must be called before `start`.
    pub(super) fn set_local(&mut self, metadata: Vec<u8>) {
        let rank = self.topology.membership().rank;
        self.broadcasts |= metadata.len() > MAX_BUNDLED_BYTES;
        self.local = metadata.into();
        self.all[Membership::index(rank)] = Payload::Complete(self.local.clone());
    }

    pub(super) fn start(&mut self, outgoing: &mut Outgoing) {
        self.is_started = true;
        self.send_bundle_if_ready(outgoing)
            .expect("a branch's bundles were checked on arrival");
        if self.broadcasts {
            for part in frame::parts(&self.local) {
                self.broadcast(self.topology.membership().rank, &part, outgoing);
            }
        }
    }

    /// Handles a part of the metadata that `origin` broadcasts.
    pub(super) fn receive(
        &mut self,
        from: RankId,
        origin: RankId,
        part: &Part,
        outgoing: &mut Outgoing,
    ) -> Result<(), String> {
        let payload = self.all.get_mut(Membership::index(origin));
        let payload = payload
            .filter(|_| self.topology.route(origin).parent == Some(from))
            .ok_or_else(|| format!("received the metadata of rank {origin} from the wrong rank"))?;
        self.num_missing -= usize::from(payload.add(part)?);
        self.num_not_started -= usize::from(part.part == 0);
        self.broadcast(origin, part, outgoing);
        Ok(())
    }

    pub(super) fn receive_bundle(
        &mut self,
        from: RankId,
        part: &Part,
        outgoing: &mut Outgoing,
    ) -> Result<(), String> {
        let topology = Arc::clone(&self.topology);
        let route = topology.route(RankId(0));
        let mut children = route.children.iter().zip(&mut self.from_children);
        if let Some((child, bundle)) = children.find(|(child, _)| child.rank == from) {
            if bundle.add(part)? {
                let bundle = bundle.get().unwrap_or_default();
                for_each_entry(bundle, topology.ranks(&child.branch), |_, _| {})?;
                self.send_bundle_if_ready(outgoing)?;
            }
        } else if route.parent == Some(from) && !topology.is_flat() {
            let is_complete = self.from_parent.add(part)?;
            send_down(route, part, outgoing);
            if is_complete {
                self.unpack()?;
            }
        } else {
            return Err("received a bundle from the wrong rank".to_owned());
        }
        Ok(())
    }

    pub(super) fn have_all_started(&self) -> bool {
        if self.topology.is_flat() {
            self.num_not_started == 0
        } else {
            self.from_parent.get().is_some()
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.num_missing == 0 && self.have_all_started()
    }

    /// Returns the children whose bundles have not arrived.
    pub(super) fn late_children(&self) -> impl Iterator<Item = &Child> {
        let children = self.topology.route(RankId(0)).children.iter();
        (children.zip(&self.from_children))
            .filter_map(|(child, bundle)| bundle.get().is_none().then_some(child))
    }

    pub(super) fn is_waiting_for(&self, rank: RankId) -> bool {
        if !self.topology.is_flat() && !self.have_all_started() {
            // Until the complete bundle arrives, this rank does not know which ranks broadcast.
            return self.topology.parent() == Some(rank)
                || self.late_children().any(|child| child.rank == rank);
        }
        let mut origins = self.topology.membership().ranks().zip(&self.all);
        origins.any(|(origin, payload)| {
            payload.get().is_none() && self.topology.route(origin).parent == Some(rank)
        })
    }

    /// Returns every rank's metadata, once the exchange is complete.
    pub(super) fn finish(self) -> AllMetadata {
        let bytes = |payload| match payload {
            Payload::Complete(bytes) => bytes,
            Payload::Partial(_) => unreachable!("the exchange is complete"),
        };
        self.all.into_iter().map(bytes).collect()
    }

    fn broadcast(&self, origin: RankId, part: &Part, outgoing: &mut Outgoing) {
        for child in &self.topology.route(origin).children {
            let part = part.clone();
            outgoing.push((child.rank, Body::Metadata { origin, part }));
        }
    }

    /// Sends the bundle of this rank's branch once all its entries are known: to the parent, or
    /// from rank 0 back to the children.
    fn send_bundle_if_ready(&mut self, outgoing: &mut Outgoing) -> Result<(), String> {
        if self.topology.is_flat() || !self.is_started || self.late_children().next().is_some() {
            return Ok(());
        }
        let mut bundle = match u32::try_from(self.local.len()) {
            Ok(len) if !self.broadcasts => [&len.to_le_bytes(), &self.local[..]].concat(),
            _ => BROADCAST.to_le_bytes().to_vec(),
        };
        // In rank 0's tree, each rank comes first in its own branch.
        let route = self.topology.route(RankId(0));
        let mut children: Vec<_> = route.children.iter().zip(&self.from_children).collect();
        children.sort_unstable_by_key(|(child, _)| child.branch.start);
        for (_, child_bundle) in children {
            bundle.extend_from_slice(child_bundle.get().unwrap_or_default());
        }
        let bundle = Bytes::from(bundle);
        if let Some(parent) = route.parent {
            let parts = frame::parts(&bundle);
            outgoing.extend(parts.map(|part| (parent, Body::Bundle(part))));
            return Ok(());
        }
        for part in frame::parts(&bundle) {
            send_down(route, &part, outgoing);
        }
        self.from_parent = Payload::Complete(bundle);
        self.unpack()
    }

    /// Unpacks the complete bundle, and stores each rank's metadata.
    fn unpack(&mut self) -> Result<(), String> {
        let Payload::Complete(bundle) = &self.from_parent else {
            unreachable!("the bundle is complete")
        };
        let ranks = self.topology.ranks(&(0..self.all.len()));
        for_each_entry(bundle, ranks, |rank, bytes| {
            let payload = &mut self.all[Membership::index(rank)];
            if payload.get().is_none() {
                *payload = Payload::Complete(bundle.slice_ref(bytes));
                self.num_missing -= 1;
            }
        })
    }
}

fn send_down(route: &Route, part: &Part, outgoing: &mut Outgoing) {
    let children = route.children.iter();
    outgoing.extend(children.map(|child| (child.rank, Body::Bundle(part.clone()))));
}

/// Validates the bundle of these ranks, and visits the metadata of each that does not broadcast it.
fn for_each_entry(
    mut bundle: &[u8],
    ranks: &[RankId],
    mut visit: impl FnMut(RankId, &[u8]),
) -> Result<(), String> {
    let parsed: Option<()> = ranks.iter().try_for_each(|rank| {
        let len = u32::from_le_bytes(*bundle.split_off(..4)?.first_chunk()?);
        if len != BROADCAST {
            visit(*rank, bundle.split_off(..len as usize)?);
        }
        Some(())
    });
    parsed.filter(|()| bundle.is_empty()).ok_or_else(|| {
        format!(
            "received a malformed bundle: expected {} entries",
            ranks.len()
        )
    })
}
