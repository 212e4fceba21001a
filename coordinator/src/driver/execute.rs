//! Executes the state machine's outputs: disk writes, outgoing messages, replies and log lines.

use muster_coordinator_core::{Input, Output, Reply, ReplyTo, Session, Snapshot};
use muster_proto::event::{Event, EventKind};
use muster_proto::{leader, v1};
use tonic::Status;

use super::{Driver, DriverError};
use crate::event_files::event_lengths;
use crate::replies;
use crate::store::thread::Batch;
use crate::traces;

impl Driver {
    pub(super) fn execute(&mut self, outputs: Vec<Output>) -> Result<(), DriverError> {
        // The state machine has already handled all inputs that produced these outputs, so a read
        // would see the effects of all of them. Defer reads until every output has been executed.
        let mut confirmed = Vec::new();
        for output in outputs {
            match output {
                Output::Persist {
                    batch,
                    entries,
                    hard_state,
                    restore,
                } => {
                    let restored = restore
                        .as_ref()
                        .map_or(0, |snapshot_meta| snapshot_meta.index);
                    self.restored_index = self.restored_index.max(restored);
                    // If the store thread has exited, its last report contains the error.
                    let _ = self.components.store.write(Batch {
                        batch,
                        entries,
                        hard_state,
                        restore,
                    });
                }
                Output::Reply { reply_to, reply } => self.reply(reply_to, reply),
                Output::Readable { reply_to } => {
                    let in_flight = &mut self.reads_in_flight;
                    if let Some((_, reads)) = in_flight.take_if(|(id, _)| *id == reply_to) {
                        confirmed.extend(reads);
                    }
                }
                Output::ToWorker { session, message } => self.send_directive(session, message),
                Output::Event { key, event, line } => {
                    if matches!(event.what, EventKind::Submitted { .. }) {
                        self.components.logs.set_key(&key);
                    }
                    self.log_event(&event);
                    self.components.event_files.append(key.to_string(), line);
                }
                Output::Printed(count) => self.components.logs.expect(&count.job, count.num_lines),
                Output::OutputsDue => self.outputs_due.notify_one(),
                Output::Ack(ack) => {
                    // There are no receivers while no worker is connected.
                    let _ = self.acks.send(ack);
                }
                Output::Send { to, bytes } => {
                    if self.incompatible_peers.contains(&to)
                        || !self.components.peers.send(to, bytes)
                    {
                        self.inputs.push(Input::Unreachable(to));
                    }
                }
                Output::SendSnapshot { to, .. } if self.incompatible_peers.contains(&to) => {
                    let delivered = false;
                    self.inputs.push(Input::SnapshotSent { to, delivered });
                }
                Output::SendSnapshot { to, index, bytes } => {
                    let hello = self.components.coordinator.hello_to(to);
                    self.components.peers.send_snapshot(to, hello, index, bytes);
                }
                Output::Snapshot(snapshot_with_meta) => {
                    let index = snapshot_with_meta.snapshot_meta.index;
                    let cleanup = &mut self.components.cleanup;
                    cleanup.on_snapshot_taken(index, &snapshot_with_meta.snapshot);
                    let lengths = event_lengths(&snapshot_with_meta.snapshot);
                    (self.components.compression).on_snapshot_taken(index, lengths);
                    self.components.snapshotter.write(snapshot_with_meta);
                }
                Output::Discard { through } => {
                    let _ = self.components.store.discard(through);
                }
                Output::Restored {
                    snapshot_meta,
                    snapshot,
                } => self.on_restored(snapshot_meta.index, &snapshot),
                Output::LeadershipChanged(is_leader) => self.on_leadership_changed(is_leader),
                Output::Members(members) => {
                    let local_id = self.components.coordinator.options().id;
                    self.components.peers.set_members(local_id, &members);
                }
                Output::Removed => {
                    let id = self.components.coordinator.options().id.0;
                    return Err(DriverError::Removed(id));
                }
                Output::Broken { reason } => return Err(DriverError::Broken(reason)),
            }
        }
        let now = self.now();
        for read in confirmed {
            read(Ok((&self.components.coordinator, now)));
        }
        Ok(())
    }

    /// Brings the jobs' files in line with a snapshot from the leader, which covers entry `index`.
    fn on_restored(&mut self, index: u64, snapshot: &Snapshot) {
        let lengths = event_lengths(snapshot);
        self.components.event_files.install(index, lengths.clone());
        self.components.compression.start(lengths);
        self.components.snapshotter.remove_below(index);
        for (key, _) in snapshot.event_bytes() {
            self.components.logs.set_key(&key);
        }
        self.components.cleanup.start(snapshot.removed_jobs());
    }

    fn on_leadership_changed(&mut self, is_leader: bool) {
        self.epoch += 1;
        self.held_records.clear();
        let transition = if is_leader {
            "is now the leader"
        } else {
            "is no longer the leader"
        };
        tracing::info!("this coordinator {transition}");
        if !is_leader {
            // Each stream closes with a status that names the new leader; see `workers`.
            self.sessions.clear();
        }
    }

    fn reply(&mut self, reply_to: ReplyTo, reply: Reply) {
        let result = match reply {
            Reply::NotLeader(leader) => {
                let address =
                    leader.and_then(|leader| self.components.peers.member_address(leader));
                Err(leader::not_leader(address.as_deref()))
            }
            Reply::Unavailable(reason) => Err(Status::unavailable(reason)),
            Reply::Refused(reason) => Err(Status::failed_precondition(reason)),
            reply => Ok(reply),
        };
        let in_flight = &mut self.reads_in_flight;
        if let Some((_, reads)) = in_flight.take_if(|(id, _)| *id == reply_to) {
            for read in reads {
                read(Err(result.clone().err().unwrap_or_else(|| {
                    Status::internal("unexpected reply to a read")
                })));
            }
        } else if let Some(sender) = self.responders.remove(&reply_to) {
            // The client may have disconnected.
            let _ = sender.send(result);
        }
    }

    /// On the leader, logs a job event for operators and forwards it to traces and hooks.
    fn log_event(&self, event: &Event) {
        if !self.components.coordinator.is_leader() {
            return;
        }
        traces::export(&self.components.coordinator, event);
        if event.what.is_last() || matches!(event.what, EventKind::Spike { .. }) {
            // There is no receiver if no hooks are configured.
            let _ = self.hook_events.send(event.clone());
        }
        let job = &event.job;
        match (&event.what, replies::event_summary(&event.what)) {
            (_, Some(summary)) => tracing::info!("job {job}: {summary}"),
            (EventKind::Step { step, .. }, None) => {
                tracing::debug!("job {job}: applied step {step}");
            }
            (_, None) => {}
        }
    }

    /// Queues a directive on a worker's stream. If the queue is full, the stream is closed; the
    /// worker then reconnects and receives the current directives.
    pub(super) fn send_directive(&mut self, session: Session, message: v1::to_worker::Message) {
        let is_last = matches!(message, v1::to_worker::Message::Refused(_));
        let Some(directives) = self.sessions.get(&session) else {
            return;
        };
        let is_full = directives.try_send(message).is_err();
        if is_last || is_full {
            self.sessions.remove(&session);
        }
    }
}
