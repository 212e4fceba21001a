//! Turns the calls of services and of other members into inputs of the state machine.

use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::AdmissionError;
use muster_coordinator_core::{Input, ReplyTo};
use muster_proto::v1;

use super::{Driver, Responder};
use crate::driver_handle::{Call, Consistency, PeerCall};

impl Driver {
    pub(super) fn handle_peer_call(&mut self, call: PeerCall) {
        match call {
            PeerCall::Hello { hello, responder } => {
                let admitted = self.components.coordinator.admit(hello);
                match &admitted {
                    Ok(member) => {
                        self.incompatible_peers.remove(&ReplicaId(member.id));
                        self.inputs.push(Input::PeerHello(member.clone()));
                    }
                    Err(AdmissionError::RulesMismatch { from }) => {
                        self.incompatible_peers.insert(ReplicaId(*from));
                    }
                    Err(_) => {}
                }
                // The connection may have closed.
                let _ = responder.send(admitted);
            }
            PeerCall::Messages { from, messages } => {
                let inputs = messages.into_iter().map(|bytes| Input::Peer {
                    from,
                    bytes,
                    snapshot: None,
                });
                self.inputs.extend(inputs);
            }
            PeerCall::Redirected { from, worker } => {
                let member = from;
                self.inputs.push(Input::WorkerCalled { worker, member });
            }
            PeerCall::Snapshot {
                from,
                bytes,
                snapshot,
            } => self.inputs.push(Input::Peer {
                from,
                bytes,
                snapshot: Some(snapshot),
            }),
        }
    }

    pub(super) fn handle_call(&mut self, call: Call) {
        match call {
            Call::Input(input) => {
                if let Input::WorkerGone { session } = input {
                    self.sessions.remove(&session);
                }
                self.inputs.push(input);
            }
            Call::WorkerCalled(worker) => {
                let coordinator = &self.components.coordinator;
                let member = coordinator.options().id;
                match coordinator.leader().filter(|leader| *leader != member) {
                    Some(leader) => self.components.peers.report_redirect(leader, &worker),
                    None => self.inputs.push(Input::WorkerCalled { worker, member }),
                }
            }
            Call::Printed(count) => self.inputs.push(Input::Printed(count)),
            Call::Record { epoch, record } => {
                // Drop a record from an earlier leadership epoch; the worker resends it on a new
                // stream.
                if epoch == self.leadership.borrow().epoch {
                    let pressure = self.components.disk.pressure();
                    self.inputs
                        .extend(self.held_records.admit(record, pressure));
                }
            }
            Call::Hello {
                session,
                hello,
                directives,
                responder,
            } => {
                let leadership = self.leadership.borrow().clone();
                let leader_check = leadership.require_leader();
                // The stream may have closed.
                if responder.send(leader_check).is_ok() && leadership.is_leader {
                    self.sessions.insert(session, directives);
                    self.inputs.push(Input::Hello { session, hello });
                }
            }
            Call::Requests { actor, requests } => {
                for request in requests {
                    let reply_to = self.reply_to(request.responder);
                    self.inputs.push(Input::Request {
                        reply_to,
                        request: request.id,
                        actor: actor.clone(),
                        command: request.command,
                    });
                }
            }
            Call::Change {
                change,
                address,
                responder,
            } => {
                let reply_to = self.reply_to(responder);
                self.inputs.push(Input::Change {
                    reply_to,
                    change,
                    address,
                });
            }
            Call::Transfer(to) => self.inputs.push(Input::Transfer(to)),
            Call::Read { read, consistency } => match consistency {
                Consistency::Local => read(Ok((&self.components.coordinator, self.now()))),
                Consistency::Linearizable => self.waiting_reads.push(read),
            },
            Call::DumpStacks { job, responder } => {
                let reachable = self.components.coordinator.view().reachable_ranks(&job);
                let reply = reachable.map(|(sessions, reply)| {
                    for session in sessions {
                        let directive = v1::DumpStacks { job: job.clone() };
                        self.send_directive(session, v1::to_worker::Message::Stacks(directive));
                    }
                    reply
                });
                // The caller may have stopped waiting.
                let _ = responder.send(reply);
            }
            Call::OpenExec {
                order,
                rank,
                target,
                responder,
            } => {
                let current = self
                    .components
                    .coordinator
                    .view()
                    .exec_target(&order.job, rank);
                let is_current = current.as_ref() == Ok(&target);
                if is_current {
                    self.send_directive(target.session, v1::to_worker::Message::OpenExec(order));
                }
                let _ = responder.send(is_current);
            }
            Call::LastLeaderChange(responder) => {
                let _ = responder.send(self.last_leader_change.clone());
            }
        }
    }

    fn reply_to(&mut self, responder: Responder) -> ReplyTo {
        let reply_to = ReplyTo(self.next_reply_id);
        self.next_reply_id += 1;
        self.responders.insert(reply_to, responder);
        reply_to
    }
}
