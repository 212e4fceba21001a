//! The in-process transport for ranks that are threads. Frames are passed without copying.

use std::sync::Arc;

use muster_cluster::{Generation, History, RankId};

use crate::error::LossReason;
use crate::frame::Frame;
use crate::group::{self, Counters, Event, Group, Inbox, Revoker, Transport};
use crate::membership::Membership;
use crate::queue::{PushError, WhenFull};
use crate::topology::Topology;

/// Creates one [`Group`] per rank, in rank order. Move each group to its rank's thread.
#[must_use]
pub fn groups(history: History, generation: Generation, size: u32) -> Vec<Group> {
    let membership = |rank| Membership {
        history,
        generation,
        rank: RankId(rank),
        size,
    };
    let hosts = vec![(); size as usize];
    let topology = |rank| Topology::new(membership(rank), &hosts).expect("the rank is in range");
    groups_with((0..size).map(topology).map(Arc::new).collect())
}

/// Creates one [`Group`] for each rank's topology, given in rank order.
pub(crate) fn groups_with(topologies: Vec<Arc<Topology>>) -> Vec<Group> {
    let revokers: Vec<Revoker> = topologies.iter().map(|_| Revoker::default()).collect();
    let inboxes: Arc<[Arc<Inbox>]> = revokers.iter().map(Revoker::inbox).collect();
    let group = |(topology, revoker): (Arc<Topology>, Revoker)| {
        revoker.claim();
        if inboxes.len() == 1 {
            return group::single_rank(topology, revoker, Counters::default());
        }
        let transport = MemoryTransport {
            topology: Arc::clone(&topology),
            inboxes: Arc::clone(&inboxes),
        };
        Group::new(topology, Box::new(transport), revoker, Counters::default())
    };
    topologies.into_iter().zip(revokers).map(group).collect()
}

#[derive(Debug)]
struct MemoryTransport {
    topology: Arc<Topology>,
    inboxes: Arc<[Arc<Inbox>]>,
}

impl MemoryTransport {
    fn push(&self, to: RankId, event: Event, when_full: WhenFull) -> Result<(), PushError> {
        let inbox = self
            .inboxes
            .get(Membership::index(to))
            .ok_or(PushError::Closed)?;
        inbox.push(
            Membership::index(self.topology.membership().rank),
            event,
            when_full,
        )
    }
}

impl Transport for MemoryTransport {
    fn send(&self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError> {
        self.push(
            to,
            Event::Frame {
                from: self.topology.membership().rank,
                frame,
            },
            when_full,
        )
    }

    fn leave(&mut self, goodbye: Option<Frame>) {
        let rank = self.topology.membership().rank;
        for peer in self.topology.peers().iter().copied() {
            let event = match &goodbye {
                Some(frame) => Event::Frame {
                    from: rank,
                    frame: frame.clone(),
                },
                None => {
                    let reason = LossReason::Closed(std::io::ErrorKind::UnexpectedEof);
                    Event::Lost { rank, reason }
                }
            };
            // Ignore errors. A peer that has left needs no goodbye (disconnect notice), and a peer
            // whose queue is at its hard limit has already failed.
            let _ = self.push(peer, event, WhenFull::Fail);
        }
    }

    fn join(&mut self) {}
}
