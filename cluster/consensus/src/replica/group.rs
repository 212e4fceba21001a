//! Membership changes, log compaction and snapshot restoration.

use raft::StateRole;
use raft::eraftpb;

use super::Replica;
use crate::io::Output;
use crate::types::{Change, SnapshotMeta};
use crate::{change, log};

impl Replica {
    pub(super) fn propose_change(
        &mut self,
        request: u64,
        change: Change,
        data: Vec<u8>,
        outputs: &mut Vec<Output>,
    ) {
        let lagging = self.lagging_learners();
        let membership = &self.applied.membership;
        let local_id = self.options.id;
        let rejection = self.not_leader_reason();
        let rejection =
            rejection.or_else(|| change::rejection_reason(change, membership, local_id, &lagging));
        let pending = || {
            let raft = &self.node.raft;
            let is_pending = raft.has_pending_conf() || !raft.apply_to_current_term();
            is_pending
                .then(|| "another membership change is in progress; try again later".to_owned())
        };
        let rejection = rejection.or_else(pending).or_else(|| {
            let message = change::to_raft(change, data);
            let result = self.node.propose_conf_change(Vec::new(), message);
            result.is_err().then(|| self.drop_reason().to_owned())
        });
        self.record_proposal(request, rejection, outputs);
    }

    pub(super) fn on_snapshot_taken(
        &mut self,
        snapshot_meta: SnapshotMeta,
        num_kept: u64,
        outputs: &mut Vec<Output>,
    ) {
        if snapshot_meta.index > self.applied.index {
            self.num_refused += 1;
            return;
        }
        if let Some(through) = self.node.mut_store().compact(snapshot_meta, num_kept) {
            outputs.push(Output::Discard { through });
        }
    }

    /// Applies a committed membership change.
    pub(super) fn apply_change(
        &mut self,
        index: u64,
        term: u64,
        bytes: &[u8],
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        let Some((message, change)) = change::decode(bytes) else {
            self.is_broken = true;
            let reason = format!("entry {index} contains an unrecognized membership change");
            outputs.push(Output::Broken { reason });
            return;
        };
        // The result depends only on earlier changes, so it is the same on every replica. A change
        // that has become invalid, such as removing the last voter, has no effect.
        let new_membership = self.node.apply_conf_change(&message);
        let new_membership = new_membership
            .ok()
            .and_then(|state| log::membership_from_raft(&state));
        if let Some(membership) = new_membership {
            self.applied.membership = membership;
        }
        let raft = &mut self.node.raft;
        if !self.applied.membership.has(self.options.id) && raft.state == StateRole::Leader {
            // The previous leader proposed removing this replica. raft-rs would let it remain
            // leader, so step down explicitly.
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
        outputs.push(Output::Changed {
            index,
            term,
            change,
            membership: self.applied.membership.clone(),
            data: message.context.to_vec(),
            request,
        });
    }

    /// Returns the metadata of a received snapshot, or `None` if `snapshot` is empty.
    pub(super) fn snapshot_metadata(&self, snapshot: &eraftpb::Snapshot) -> Option<SnapshotMeta> {
        let metadata = snapshot.get_metadata();
        (metadata.index > 0).then(|| SnapshotMeta {
            index: metadata.index,
            term: metadata.term,
            membership: log::membership_from_raft(metadata.get_conf_state()).unwrap_or_default(),
        })
    }

    /// Replaces the state with a snapshot. Local proposals at indexes covered by the snapshot are
    /// forgotten, because it is impossible to determine whether they were applied.
    pub(super) fn restore(&mut self, snapshot_meta: SnapshotMeta, outputs: &mut Vec<Output>) {
        self.applied = snapshot_meta.clone();
        self.proposals = self.proposals.split_off(&(snapshot_meta.index + 1));
        self.node.advance_apply_to(snapshot_meta.index);
        outputs.push(Output::Restore { snapshot_meta });
    }
}

#[cfg(test)]
mod tests;
