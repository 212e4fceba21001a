//! Failure detection between a group's operations, while another transport, such as NCCL, transfers
//! the vectors.

use std::time::{Duration, Instant};

use super::Group;
use crate::error::{Error, LossReason};
use crate::queue::TakeStatus;

impl Group {
    /// Waits up to `timeout` until a peer is lost, a peer reports a loss, or the group is revoked
    /// (cancelled). Returns `Ok` if none of these happens.
    ///
    /// Use this while the ranks communicate outside the group. No rank may leave during that time,
    /// so even a clean goodbye (disconnect notice) counts as a loss.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`], except that it never times out.
    pub fn watch(&mut self, timeout: Duration) -> Result<(), Error> {
        self.check_usable()?;
        let deadline = Instant::now().checked_add(timeout);
        loop {
            // The first report of a loss is closest to the root cause.
            if let Some((rank, reason)) = self.lost_peers.first() {
                let error = match reason {
                    LossReason::Revoked => Error::Revoked,
                    reason => Error::PeerLost {
                        rank: *rank,
                        reason: *reason,
                    },
                };
                return Err(self.fail(error));
            }
            let Some(event) = self.pending_events.pop_front() else {
                match self
                    .transport
                    .take(&self.inbox, &mut self.pending_events, deadline)
                {
                    TakeStatus::Items => continue,
                    TakeStatus::Interrupted => return Err(self.fail(Error::Revoked)),
                    TakeStatus::Closed | TakeStatus::TimedOut => return Ok(()),
                }
            };
            // `route_event` records losses in `lost_peers` and buffers frames of the next operation
            // in `next_op_frames`.
            self.route_event(event).map_err(|error| self.fail(error))?;
        }
    }

    /// Returns the error that has made the group unusable, if there is one.
    #[must_use]
    pub fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Like [`Self::all_gather`], but visible to [`Self::has_peer_started_next`] on this rank's
    /// neighbors in the topology. Each rank receives one frame from every other rank.
    pub(crate) fn all_gather_eagerly(
        &mut self,
        bytes: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<Vec<u8>>, Error> {
        self.check_usable()?;
        let operation = crate::Operation::exchange(bytes);
        let mut machine =
            crate::Reduction::new(&self.topology, self.sequence, operation, &self.pool)?;
        machine.broadcast_metadata();
        Ok(self.run_machine(machine, timeout)?.into_gathered())
    }

    /// Returns whether a peer has started the next operation.
    pub(crate) fn has_peer_started_next(&self) -> bool {
        !self.next_op_frames.is_empty()
    }
}
