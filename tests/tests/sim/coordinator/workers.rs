//! A simulated coordinator's streams to its workers. Models `coordinator/src/workers.rs`.

use muster_coordinator_core::{Input, Session};
use muster_proto::v1;
use v1::from_worker::Message as From;

use super::{CoordinatorProcess, planted_bugs};
use crate::env::{Env, Failpoint};
use crate::net::{Message, StreamId};

impl CoordinatorProcess {
    pub(super) fn session_of(&self, stream: StreamId) -> Option<Session> {
        let mut sessions = self.sessions.iter();
        sessions
            .find(|(_, id)| **id == stream)
            .map(|entry| *entry.0)
    }

    pub(super) fn handle_message(&mut self, stream: StreamId, message: Message, env: &mut Env) {
        match message {
            // The IO layer refuses worker streams unless this coordinator is the leader.
            Message::FromWorker(From::Hello(_)) | Message::Subscribe
                if !self.state_machine.is_leader() =>
            {
                self.refuse(stream, env);
            }
            Message::FromWorker(From::Hello(hello)) => {
                self.num_sessions += 1;
                let session = Session(self.num_sessions);
                self.sessions.insert(session, stream);
                self.handle_input(Input::Hello { session, hello }, env);
            }
            Message::FromWorker(message) => {
                if let Some(session) = self.session_of(stream) {
                    for message in planted_bugs::delay(message, stream, env) {
                        self.handle_input(Input::FromWorker { session, message }, env);
                    }
                }
            }
            Message::Subscribe => {
                self.subscribers.insert(stream);
            }
            Message::Record(record) if self.subscribers.contains(&stream) => {
                self.handle_input(Input::Record(record), env);
            }
            _ => {}
        }
    }

    /// Refuses a worker's stream because this coordinator is not the leader, and names the leader.
    fn refuse(&mut self, stream: StreamId, env: &mut Env) {
        let leader = self
            .state_machine
            .leader()
            .and_then(|id| self.peers.slot_of(id));
        let leader = leader.filter(|slot| *slot != self.slot);
        let message = Message::NotLeader(leader);
        env.net.send(self.node(), stream, message);
        env.net.close(self.node(), stream);
    }

    pub(super) fn send_to_worker(
        &mut self,
        session: Session,
        message: v1::to_worker::Message,
        env: &mut Env,
    ) {
        let Some(stream) = self.sessions.get(&session).copied() else {
            return;
        };
        env.log(format_args!("to {stream:?}: {}", summarize(&message)));
        let is_last = matches!(message, v1::to_worker::Message::Refused(_));
        env.net
            .send(self.node(), stream, Message::ToWorker(message));
        if is_last {
            env.net.close(self.node(), stream);
            self.sessions.remove(&session);
        }
    }

    /// Handles a leadership change. A coordinator that loses leadership closes its worker streams.
    pub(super) fn on_leadership_change(&mut self, is_leader: bool, env: &mut Env) {
        env.log(format_args!("{:?} is leader: {is_leader}", self.node()));
        if is_leader {
            env.hit_failpoint(Failpoint::Elected, self.node());
            return;
        }
        let sessions = std::mem::take(&mut self.sessions).into_values();
        let subscribers = std::mem::take(&mut self.subscribers);
        for stream in sessions.chain(subscribers) {
            self.refuse(stream, env);
        }
    }
}

/// Formats a message for the log, omitting the fields that all assignments share.
fn summarize(message: &v1::to_worker::Message) -> String {
    use v1::to_worker::Message as To;
    match message {
        To::Assignment(assignment) => format!(
            "assignment of {} process {} rank {} of h{} g{} from {}, recovery {:?}",
            assignment.job,
            assignment.process,
            assignment.rank,
            assignment.history,
            assignment.generation,
            assignment.first_step,
            assignment.recovery
        ),
        other => format!("{other:?}"),
    }
}
