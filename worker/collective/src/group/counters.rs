//! Traffic counters for a group.

use std::collections::BTreeMap;

use crate::frame::RejectReason;

/// The traffic that a group has sent and rejected, as of its last operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The number of peers connected through shared memory.
    pub num_shared_links: usize,
    /// The number of frames passed to the transport.
    pub frames_sent: u64,
    /// The number of rejected frames and handshakes, by reason.
    pub refused: BTreeMap<RejectReason, u64>,
}

impl Counters {
    pub(crate) fn record_rejection(&mut self, reject_reason: RejectReason) {
        *self.refused.entry(reject_reason).or_default() += 1;
    }
}
