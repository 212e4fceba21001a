//! The connections from ranks to their worker: admits them, and passes acknowledgements to them.

use muster_proto::v1;
use muster_worker_core::agent::process_key;
use tokio::sync::mpsc;

use super::{EventLoop, Process};
use crate::registry::is_same_token;

impl EventLoop {
    pub(super) fn authenticate(
        &mut self,
        key: &v1::RankKey,
        token: &[u8],
        is_bulk: bool,
        sender: mpsc::UnboundedSender<v1::to_rank::Message>,
    ) -> bool {
        let process = self.processes.get_mut(&process_key(key));
        let Some(process) =
            process.filter(|process| is_same_token(process.token.as_bytes(), token))
        else {
            return false;
        };
        // Only the process itself knows its token, and it reconnects only after its previous
        // connection has closed.
        if is_bulk {
            process.bulk = Some(sender);
        } else {
            process.control = Some(sender);
            process.is_awaiting_reconnect = false;
            process.key.send_if_modified(|current| {
                let is_changed = current != key;
                current.clone_from(key);
                is_changed
            });
        }
        true
    }

    /// Forwards an acknowledgement to every process in the same job and history (rollback id). Rank
    /// 0 sends the records, and any of these processes may become rank 0.
    pub(super) fn on_ack(&mut self, ack: &v1::RecordAck) {
        self.unacked.acknowledge(ack);
        let is_in_history = |process: &&Process| {
            let key = process.key.borrow();
            key.job == ack.job && key.history == ack.history
        };
        for process in self.processes.values().filter(is_in_history) {
            if let Some(bulk) = &process.bulk {
                let _ = bulk.send(v1::to_rank::Message::Ack(ack.clone()));
            }
        }
    }
}
