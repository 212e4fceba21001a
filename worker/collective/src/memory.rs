//! The in-process transport for ranks that are threads. Frames are passed without copying.

use std::sync::Arc;

use muster_cluster::{Generation, History, RankId};

use crate::error::LossReason;
use crate::frame::Frame;
use crate::group::{self, Counters, Event, Group, Inbox, Revoker, Transport};
use crate::membership::Membership;
use crate::queue::{PushError, WhenFull};

/// Creates one [`Group`] per rank, in rank order. Move each group to its rank's thread.
#[must_use]
pub fn groups(history: History, generation: Generation, size: u32) -> Vec<Group> {
    let revokers: Vec<Revoker> = (0..size).map(|_| Revoker::default()).collect();
    let inboxes: Arc<[Arc<Inbox>]> = revokers.iter().map(Revoker::inbox).collect();
    let group = |(rank, revoker): (u32, Revoker)| {
        let rank = RankId(rank);
        let membership = Membership {
            history,
            generation,
            rank,
            size,
        };
        revoker.claim();
        if size == 1 {
            return group::single_rank(membership, revoker, Counters::default());
        }
        let transport = MemoryTransport {
            membership,
            inboxes: Arc::clone(&inboxes),
        };
        Group::new(
            membership,
            Box::new(transport),
            revoker,
            Counters::default(),
        )
    };
    (0..size).zip(revokers).map(group).collect()
}

#[derive(Debug)]
struct MemoryTransport {
    membership: Membership,
    inboxes: Arc<[Arc<Inbox>]>,
}

impl MemoryTransport {
    fn push(&self, to: RankId, event: Event, when_full: WhenFull) -> Result<(), PushError> {
        let inbox = self
            .inboxes
            .get(Membership::index(to))
            .ok_or(PushError::Closed)?;
        inbox.push(Membership::index(self.membership.rank), event, when_full)
    }
}

impl Transport for MemoryTransport {
    fn send(&self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError> {
        self.push(
            to,
            Event::Frame {
                from: self.membership.rank,
                frame,
            },
            when_full,
        )
    }

    fn leave(&mut self, goodbye: Option<Frame>) {
        let rank = self.membership.rank;
        for peer in self.membership.peers() {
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
