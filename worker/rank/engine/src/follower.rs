//! The state machine of a follower, a standby process that replicates the training state before it
//! joins the job. It first fetches the state in parts from several ranks. It then receives each
//! later step's all-reduced gradient, and applies it to stay up to date. This module decides which
//! ranks to connect to and fetch from, and reports progress. The ranks' side is in [`crate::feed`].
//!
//! ```text
//!         all ranks connected or unreachable         all parts received
//! Waiting ----------------------> Fetching the state ----------------------> Following
//!    ^                                   |                                       |
//!    +---- a sender is lost or refuses --+------ no rank has the next step ------+
//! ```
//!
//! The process follows one rank. If that rank is lost, it switches to another that has the next
//! step.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::ProcessId;
use muster_proto::v1;

use crate::feed::{FeedRequest, MAX_PARTS, Ticket};

/// The number of progress reports sent during one state transfer.
const NUM_PROGRESS_REPORTS: u64 = 16;

/// An event that a standby process reacts to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The coordinator lists the ranks to follow and the other processes to connect to.
    Peers {
        /// The ranks of the newest process group.
        ranks: BTreeSet<ProcessId>,
        /// The other standby processes.
        others: BTreeSet<ProcessId>,
    },
    /// The connection to this process is established.
    Reached(ProcessId),
    /// A connection failed or was lost. It is retried while the coordinator still lists the
    /// process.
    Lost {
        /// The unreachable process.
        process: ProcessId,
        /// A human-readable reason.
        reason: String,
    },
    /// A part of the state has started to arrive.
    Part {
        /// The sending rank.
        from: ProcessId,
        /// The fetch attempt that requested the part.
        attempt: u64,
        /// The step of the state.
        step: u64,
        /// The total size of the part.
        bytes: u64,
    },
    /// More bytes of a part have arrived.
    Arrived {
        /// The sending rank.
        from: ProcessId,
        /// The fetch attempt that requested the part.
        attempt: u64,
        /// The number of bytes received so far.
        bytes: u64,
    },
    /// The parts to be adopted do not belong to the same state.
    PartsMismatch,
    /// The all-reduced gradient of a step has arrived.
    Step {
        /// The sending rank.
        from: ProcessId,
        step: u64,
    },
    /// A rank has sent every step that it has applied.
    CaughtUp {
        /// The rank.
        from: ProcessId,
        /// The number of steps that the rank has applied.
        step: u64,
    },
    /// A rank does not have the requested data.
    Refused {
        /// The rank.
        from: ProcessId,
        /// The refused request.
        request: FeedRequest,
    },
}

/// An action that the caller carries out.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Connect to a process, and reconnect whenever the connection is lost.
    Connect(ProcessId),
    /// Close the connection to a process.
    Disconnect(ProcessId),
    /// Send a request to a rank.
    Request(ProcessId, FeedRequest),
    /// Adopt the state made of these ranks' parts, in this order, from the given attempt.
    AdoptState(Vec<ProcessId>, u64),
    /// Apply the gradient that has just arrived.
    Apply,
    /// Report progress to the coordinator.
    Report(v1::Following),
}

/// The progress of the part that one rank sends.
#[derive(Debug)]
struct Part {
    sender: ProcessId,
    /// The step of the state, or `None` until the part starts to arrive.
    step: Option<u64>,
    bytes: u64,
    total: u64,
}

#[derive(Debug)]
enum Phase {
    Waiting,
    Fetching(Vec<Part>),
    Following {
        step: u64,
        /// The rank that this process currently follows.
        source: Option<ProcessId>,
        /// The ranks that do not have the next step.
        missing_step: BTreeSet<ProcessId>,
        /// The step at which this process first caught up.
        caught_up_at: Option<u64>,
    },
}

/// The state machine of a standby process.
#[derive(Debug)]
pub struct Follower {
    process_id: ProcessId,
    ranks: BTreeSet<ProcessId>,
    others: BTreeSet<ProcessId>,
    reached: BTreeSet<ProcessId>,
    unreachable_peers: BTreeMap<ProcessId, String>,
    attempt: u64,
    /// The rank that sent part 0 of the last state, and therefore buffers the gradients of later
    /// steps.
    step_holder: Option<ProcessId>,
    phase: Phase,
    reported: Option<v1::Following>,
}

impl Follower {
    /// Creates a follower that knows no ranks yet.
    #[must_use]
    pub fn new(process_id: ProcessId) -> Self {
        Self {
            process_id,
            ranks: BTreeSet::new(),
            others: BTreeSet::new(),
            reached: BTreeSet::new(),
            unreachable_peers: BTreeMap::new(),
            attempt: 0,
            step_holder: None,
            phase: Phase::Waiting,
            reported: None,
        }
    }

    /// Handles one input.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        let is_first_contact = matches!(
            input,
            Input::Reached(process) | Input::Lost { process, .. } if !self.is_resolved(process)
        );
        match input {
            Input::Peers { ranks, others } => self.set_peers(ranks, others, outputs),
            Input::Reached(process) if self.is_known(process) => {
                self.unreachable_peers.remove(&process);
                self.reached.insert(process);
            }
            Input::Lost { process, reason } if self.is_known(process) => {
                self.unreachable_peers.insert(process, reason);
                self.reached.remove(&process);
                self.drop_source(process);
            }
            Input::Part {
                from,
                attempt,
                step,
                bytes,
            } => self.on_part_started(from, attempt, step, bytes, outputs),
            Input::Arrived {
                from,
                attempt,
                bytes,
            } => self.on_bytes_arrived(from, attempt, bytes, outputs),
            Input::PartsMismatch => self.phase = Phase::Waiting,
            Input::Step { from, step } => self.on_step(from, step, outputs),
            Input::CaughtUp {
                from,
                step: peer_step,
            } => {
                if let Phase::Following {
                    step,
                    source,
                    missing_step,
                    caught_up_at,
                } = &mut self.phase
                    && *source == Some(from)
                    && *step >= peer_step
                {
                    missing_step.clear();
                    caught_up_at.get_or_insert(*step);
                }
            }
            Input::Refused { from, request } => self.on_refused(from, request),
            Input::Reached(_) | Input::Lost { .. } => {}
        }
        self.request_missing(outputs);
        // A report lists all peers, so one for each new connection would take quadratic bytes.
        let mut peers = self.ranks.iter().chain(&self.others);
        if !is_first_contact || peers.all(|peer| self.is_resolved(*peer)) {
            self.report(outputs);
        }
    }

    /// Whether an attempt to connect to a process has ended.
    fn is_resolved(&self, process: ProcessId) -> bool {
        self.reached.contains(&process) || self.unreachable_peers.contains_key(&process)
    }

    fn is_known(&self, process: ProcessId) -> bool {
        self.ranks.contains(&process) || self.others.contains(&process)
    }

    fn set_peers(
        &mut self,
        ranks: BTreeSet<ProcessId>,
        others: BTreeSet<ProcessId>,
        outputs: &mut Vec<Output>,
    ) {
        let union = |ranks: &BTreeSet<ProcessId>, others: &BTreeSet<ProcessId>| -> BTreeSet<_> {
            ranks.union(others).copied().collect()
        };
        let old = union(&self.ranks, &self.others);
        let new = union(&ranks, &others);
        self.ranks = ranks;
        self.others = others;
        for process in old.difference(&new) {
            outputs.push(Output::Disconnect(*process));
            self.reached.remove(process);
            self.unreachable_peers.remove(process);
        }
        // A process that is no longer a rank sends nothing more.
        let former_ranks: Vec<ProcessId> = old.difference(&self.ranks).copied().collect();
        for process in former_ranks {
            self.drop_source(process);
        }
        outputs.extend(
            new.difference(&old)
                .map(|process| Output::Connect(*process)),
        );
    }

    /// Stops relying on a process. A state transfer that involves it is abandoned, and steps are
    /// requested from another rank.
    fn drop_source(&mut self, process: ProcessId) {
        match &mut self.phase {
            Phase::Waiting => {}
            Phase::Fetching(parts) => {
                if parts.iter().any(|part| part.sender == process) {
                    self.phase = Phase::Waiting;
                }
            }
            Phase::Following { source, .. } => {
                source.take_if(|source| *source == process);
            }
        }
    }

    fn on_refused(&mut self, from: ProcessId, request: FeedRequest) {
        match (&mut self.phase, request) {
            (Phase::Fetching(_), FeedRequest::State(ticket)) if ticket.attempt == self.attempt => {
                self.drop_source(from);
            }
            (
                Phase::Following {
                    source,
                    missing_step,
                    ..
                },
                FeedRequest::Steps { .. },
            ) if *source == Some(from) => {
                *source = None;
                missing_step.insert(from);
            }
            _ => {}
        }
    }

    fn part_mut(&mut self, sender: ProcessId, attempt: u64) -> Option<&mut Part> {
        let Phase::Fetching(parts) = &mut self.phase else {
            return None;
        };
        let mut parts = parts.iter_mut();
        parts.find(|part| part.sender == sender && attempt == self.attempt)
    }

    fn on_part_started(
        &mut self,
        from: ProcessId,
        attempt: u64,
        step: u64,
        bytes: u64,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(part) = self.part_mut(from, attempt) {
            part.step = Some(step);
            part.total = bytes;
            self.on_bytes_arrived(from, attempt, 0, outputs);
        }
    }

    fn on_bytes_arrived(
        &mut self,
        from: ProcessId,
        attempt: u64,
        bytes: u64,
        outputs: &mut Vec<Output>,
    ) {
        let Some(part) = self.part_mut(from, attempt) else {
            return;
        };
        part.bytes = bytes;
        let Phase::Fetching(parts) = &self.phase else {
            return;
        };
        if !parts
            .iter()
            .all(|part| part.step.is_some() && part.bytes >= part.total)
        {
            return;
        }
        let first = parts.first().and_then(|part| part.step);
        self.phase = match first.filter(|_| parts.iter().all(|part| part.step == first)) {
            None => Phase::Waiting,
            Some(step) => {
                let senders: Vec<ProcessId> = parts.iter().map(|part| part.sender).collect();
                self.step_holder = senders.first().copied();
                outputs.push(Output::AdoptState(senders, attempt));
                Phase::Following {
                    step,
                    source: None,
                    missing_step: BTreeSet::new(),
                    caught_up_at: None,
                }
            }
        };
    }

    fn on_step(&mut self, from: ProcessId, peer_step: u64, outputs: &mut Vec<Output>) {
        if let Phase::Following { step, source, .. } = &mut self.phase
            && *source == Some(from)
            && *step == peer_step
        {
            *step += 1;
            outputs.push(Output::Apply);
        }
    }

    /// Requests the missing steps or a new state.
    fn request_missing(&mut self, outputs: &mut Vec<Output>) {
        if let Phase::Following {
            step,
            source: source @ None,
            missing_step,
            ..
        } = &mut self.phase
        {
            let is_candidate =
                |peer: &ProcessId| self.reached.contains(peer) && !missing_step.contains(peer);
            let mut candidates = self
                .ranks
                .iter()
                .copied()
                .filter(is_candidate)
                .collect::<Vec<_>>();
            candidates.sort_by_key(|peer| Some(*peer) != self.step_holder);
            match candidates.first() {
                Some(next) => {
                    *source = Some(*next);
                    outputs.push(Output::Request(*next, FeedRequest::Steps { from: *step }));
                }
                // A rank that is currently unreachable may still have the step.
                None if missing_step.is_empty() => {}
                None => self.phase = Phase::Waiting,
            }
        }
        let is_resolved = |peer: &ProcessId| self.is_resolved(*peer);
        if matches!(self.phase, Phase::Waiting) && self.ranks.iter().all(is_resolved) {
            self.request_state(outputs);
        }
    }

    fn request_state(&mut self, outputs: &mut Vec<Output>) {
        let candidates: Vec<ProcessId> = self.ranks.intersection(&self.reached).copied().collect();
        if candidates.is_empty() {
            return;
        }
        self.attempt += 1;
        // Each standby starts at a different rank, to spread the load.
        let start = usize::try_from(self.process_id.0).unwrap_or_default() % candidates.len();
        let senders = candidates.iter().cycle().skip(start);
        let senders: Vec<ProcessId> = senders
            .take(candidates.len().min(usize::from(MAX_PARTS)))
            .copied()
            .collect();
        let parts = u8::try_from(senders.len()).unwrap_or(MAX_PARTS);
        for (part, sender) in (0u8..).zip(&senders) {
            let ticket = Ticket {
                process: self.process_id,
                attempt: self.attempt,
                part,
                parts,
            };
            outputs.push(Output::Request(*sender, FeedRequest::State(ticket)));
        }
        let part = |sender| Part {
            sender,
            step: None,
            bytes: 0,
            total: 0,
        };
        self.phase = Phase::Fetching(senders.into_iter().map(part).collect());
    }

    /// Reports progress if it has changed.
    fn report(&mut self, outputs: &mut Vec<Output>) {
        let unreachable_peers = self.unreachable_peers.iter();
        let mut following = v1::Following {
            step: None,
            reached: self.reached.iter().map(|process| process.0).collect(),
            unreachable_peers: unreachable_peers
                .map(|(process, reason)| v1::UnreachablePeer {
                    process: process.0,
                    reason: reason.clone(),
                })
                .collect(),
            bytes_taken: 0,
            bytes_total: 0,
        };
        match &self.phase {
            Phase::Waiting => {}
            Phase::Fetching(parts) => {
                let total: u64 = parts.iter().map(|part| part.total).sum();
                let received: u64 = parts.iter().map(|part| part.bytes).sum();
                let granularity = (total / NUM_PROGRESS_REPORTS).max(1);
                following.bytes_total = total;
                following.bytes_taken = received - received % granularity;
            }
            Phase::Following { caught_up_at, .. } => following.step = *caught_up_at,
        }
        if self.reported.as_ref() != Some(&following) {
            self.reported = Some(following.clone());
            outputs.push(Output::Report(following));
        }
    }
}

#[cfg(test)]
mod tests;
