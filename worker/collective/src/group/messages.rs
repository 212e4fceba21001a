//! Point-to-point messages between two ranks, independent of the collective operations.

use std::time::{Duration, Instant};

use muster_cluster::RankId;

use super::{Group, NextEvent};
use crate::error::{Error, LossReason};
use crate::frame::{self, Body, Frame, Part};
use crate::membership::Membership;
use crate::queue::{PushError, WhenFull};

/// The maximum number of complete, unreceived messages per peer. Exceeding it is a protocol error.
const MAX_MESSAGES: usize = 4096;

/// The interval at which a blocked send checks for revocation (cancellation). The send waits on the
/// receiver's queue, but a revocation interrupts only this rank's queue.
const REVOCATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Group {
    /// Sends a message to one of the topology's peers, and returns once it is queued. Blocks while
    /// the receiver's queue is full. A message to a lost rank is dropped; the next operation that
    /// needs that rank reports the loss.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`]. A timeout fails the group, because part of
    /// the message may already have been sent.
    pub fn send(&mut self, to: RankId, bytes: Vec<u8>, timeout: Duration) -> Result<(), Error> {
        let deadline = Instant::now().checked_add(timeout);
        self.check_usable()?;
        self.check_peer(to)?;
        if bytes.len() > crate::reduction::MAX_METADATA_BYTES {
            let len = bytes.len();
            let limit = crate::reduction::MAX_METADATA_BYTES;
            return Err(Error::Invalid {
                detail: format!("a message of {len} bytes exceeds the limit of {limit}"),
            });
        }
        for part in frame::parts(&bytes.into()) {
            let frame = self.frame(Body::Message(part));
            self.transmit_part(to, &frame, deadline)?;
        }
        Ok(())
    }

    /// Queues one part of a message, waiting until the receiver has space for it.
    fn transmit_part(
        &mut self,
        to: RankId,
        frame: &Frame,
        deadline: Option<Instant>,
    ) -> Result<(), Error> {
        loop {
            let now = Instant::now();
            let retry_at = now + REVOCATION_POLL_INTERVAL;
            let retry_at = deadline.map_or(retry_at, |deadline| deadline.min(retry_at));
            let sent = self.transmit(to, frame.clone(), WhenFull::Wait(Some(retry_at)));
            if sent != Err(PushError::Full) {
                return Ok(());
            }
            // Drain the inbox: the receiver may be blocked sending to this rank, as when two
            // pipeline stages exchange activations.
            self.inbox.take(&mut self.pending_events, Some(now));
            if self.revoker.is_revoked() {
                return Err(self.fail(Error::Revoked));
            }
            if deadline.is_some_and(|deadline| deadline <= now) {
                let waiting_for = vec![to];
                return Err(self.fail(Error::TimedOut { waiting_for }));
            }
        }
    }

    /// Receives the next message from another rank. Messages arrive in the order they were sent.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`]. After [`Error::TimedOut`], the group
    /// remains usable.
    pub fn recv(&mut self, from: RankId, timeout: Duration) -> Result<Vec<u8>, Error> {
        let deadline = Instant::now().checked_add(timeout);
        self.check_usable()?;
        self.check_peer(from)?;
        self.transport.begin_polling();
        let message = self.next_message(from, deadline);
        self.transport.end_polling();
        message
    }

    fn next_message(&mut self, from: RankId, deadline: Option<Instant>) -> Result<Vec<u8>, Error> {
        loop {
            if let Some(message) = self.mailboxes[Membership::index(from)].complete.pop_front() {
                return Ok(message);
            }
            let is_cause = |(rank, reason): &&(RankId, LossReason)| {
                *rank == from || *reason == LossReason::Reported { by: from }
            };
            if let Some((rank, reason)) = self.lost_peers.iter().find(is_cause) {
                let error = match reason {
                    LossReason::Revoked => Error::Revoked,
                    reason => Error::PeerLost {
                        rank: *rank,
                        reason: *reason,
                    },
                };
                return Err(self.fail(error));
            }
            match self.next_event(deadline) {
                NextEvent::Event(event) => match self.route_event(event) {
                    // `route_event` records losses in `lost_peers` and buffers operation frames in
                    // `next_op_frames`.
                    Ok(_) => {}
                    Err(error) => return Err(self.fail(error)),
                },
                NextEvent::Revoked => return Err(self.fail(Error::Revoked)),
                NextEvent::TimedOut => {
                    return Err(Error::TimedOut {
                        waiting_for: vec![from],
                    });
                }
            }
        }
    }

    pub(super) fn buffer_message_part(&mut self, from: RankId, part: &Part) -> Result<(), Error> {
        let protocol_error = |detail: &str| Error::Protocol {
            rank: from,
            detail: detail.to_owned(),
        };
        let mailbox = &mut self.mailboxes[Membership::index(from)];
        let message = mailbox.reassembler.add(part);
        let message =
            message.map_err(|()| protocol_error("a message part arrived out of order"))?;
        mailbox.complete.extend(message);
        if mailbox.complete.len() > MAX_MESSAGES {
            return Err(protocol_error(
                "it sent too many messages that were never received",
            ));
        }
        Ok(())
    }
}
