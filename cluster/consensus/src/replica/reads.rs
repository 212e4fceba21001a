//! Linearizable reads. A read waits until a quorum has confirmed that this replica is the leader,
//! and until every entry committed before the request has been applied (Raft thesis §6.4).

use std::collections::BTreeMap;

use super::Replica;
use crate::io::Output;

/// Reads that are waiting to be served.
#[derive(Debug, Default)]
pub(super) struct PendingReads {
    /// The sequence number of the latest read. Raft messages identify a read by this number.
    last: u64,
    /// The request id of each read that a quorum has not confirmed yet, keyed by sequence number.
    unconfirmed: BTreeMap<u64, u64>,
    /// Confirmed reads: the index that must be applied first, and the request id.
    confirmed: Vec<(u64, u64)>,
    /// The term in which the reads were requested.
    term: u64,
}

impl PendingReads {
    /// Marks a read as confirmed by a quorum. It then waits for entries through `index` to be
    /// applied.
    pub(super) fn confirm(&mut self, context: &[u8], index: u64) {
        let number = context.try_into().map(u64::from_le_bytes);
        let request = number
            .ok()
            .and_then(|number| self.unconfirmed.remove(&number));
        self.confirmed
            .extend(request.map(|request| (index, request)));
    }

    fn is_empty(&self) -> bool {
        self.unconfirmed.is_empty() && self.confirmed.is_empty()
    }
}

impl Replica {
    pub(super) fn read(&mut self, request: u64, outputs: &mut Vec<Output>) {
        if let Some(reason) = self.not_leader_reason() {
            outputs.push(Output::Dropped { request, reason });
            return;
        }
        if !self.node.raft.apply_to_current_term() {
            let reason = "the leader was just elected and is not ready yet; try again".to_owned();
            outputs.push(Output::Dropped { request, reason });
            return;
        }
        self.reads.term = self.node.raft.term;
        self.reads.last += 1;
        self.reads.unconfirmed.insert(self.reads.last, request);
        self.node.read_index(self.reads.last.to_le_bytes().to_vec());
    }

    /// Completes the reads whose entries have been applied. Drops all reads if this replica has
    /// lost leadership.
    pub(super) fn complete_reads(&mut self, outputs: &mut Vec<Output>) {
        if self.reads.is_empty() {
            return;
        }
        if self.not_leader_reason().is_some() || self.reads.term != self.node.raft.term {
            let unconfirmed = std::mem::take(&mut self.reads.unconfirmed).into_values();
            let confirmed = std::mem::take(&mut self.reads.confirmed).into_iter();
            outputs.extend(
                unconfirmed
                    .chain(confirmed.map(|(_, request)| request))
                    .map(|request| {
                        let reason = "this replica has lost leadership; try again".to_owned();
                        Output::Dropped { request, reason }
                    }),
            );
            return;
        }
        let applied = self.applied.index;
        let confirmed = &mut self.reads.confirmed;
        outputs.extend(
            confirmed
                .extract_if(.., |(index, _)| *index <= applied)
                .map(|(_, request)| Output::Readable { request }),
        );
    }
}
