//! The group for a world (a process group) of one rank, which needs no communication.

use muster_cluster::RankId;

use super::{Counters, Group, Revoker, Transport};
use crate::frame::Frame;
use crate::membership::Membership;
use crate::queue::{PushError, WhenFull};

/// The no-op transport of a single-rank world.
#[derive(Debug)]
struct NoopTransport;

impl Transport for NoopTransport {
    fn send(&self, _: RankId, _: Frame, _: WhenFull) -> Result<(), PushError> {
        Err(PushError::Closed)
    }

    fn leave(&mut self, _: Option<Frame>) {}

    fn join(&mut self) {}
}

/// Creates the group for a single-rank world. It uses no threads, sockets or copies.
pub(crate) fn single_rank(membership: Membership, revoker: Revoker, counters: Counters) -> Group {
    Group::new(membership, Box::new(NoopTransport), revoker, counters)
}
