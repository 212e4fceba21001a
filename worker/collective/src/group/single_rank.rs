//! The group for a world of one rank, which needs no communication.

use std::sync::Arc;

use muster_cluster::RankId;

use super::{Counters, Group, Revoker, Transport};
use crate::frame::Frame;
use crate::queue::{PushError, WhenFull};
use crate::topology::Topology;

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
pub(crate) fn single_rank(topology: Arc<Topology>, revoker: Revoker, counters: Counters) -> Group {
    Group::new(topology, Box::new(NoopTransport), revoker, counters)
}
