//! Failure detection between a group's operations, while vectors are transferred by other means.

use std::time::{Duration, Instant};

use super::Group;
use crate::error::{Error, LossReason};
use crate::queue::Taken;

impl Group {
    /// Checks that no rank is lost and the generation is not revoked, waiting up to `at_most` for
    /// either to happen.
    ///
    /// Use this while the ranks cooperate outside the group. No rank may leave during that time, so
    /// even a clean goodbye counts as a loss.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`], except that it never times out.
    pub fn watch(&mut self, at_most: Duration) -> Result<(), Error> {
        self.check_usable()?;
        let until = Instant::now().checked_add(at_most);
        loop {
            // The first report of a loss is closest to the root cause.
            if let Some((rank, reason)) = self.lost.first() {
                let error = match reason {
                    LossReason::Revoked => Error::Revoked,
                    reason => Error::PeerLost {
                        rank: *rank,
                        reason: *reason,
                    },
                };
                return Err(self.fail(error));
            }
            let Some(event) = self.arrived.pop_front() else {
                match self.transport.take(&self.inbox, &mut self.arrived, until) {
                    Taken::Items => continue,
                    Taken::Interrupted => return Err(self.fail(Error::Revoked)),
                    Taken::Closed | Taken::TimedOut => return Ok(()),
                }
            };
            // `route` records losses in `lost` and buffers frames of the next operation in `early`.
            self.route(event).map_err(|error| self.fail(error))?;
        }
    }

    /// Returns whether another rank has started the next operation.
    #[cfg(any(test, feature = "nccl", feature = "host-devices"))]
    pub(crate) fn is_awaited(&self) -> bool {
        !self.early.is_empty()
    }
}
