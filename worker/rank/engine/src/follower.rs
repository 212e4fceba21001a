//! The state machine of a standby process that follows its job: which processes it connects to,
//! which ranks it fetches the state and the steps from, and its progress. The ranks' side is in
//! [`crate::feed`].
//!
//! ```text
//!         all ranks reached or failed                all parts received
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

use crate::feed::{Ask, MAX_PARTS, Ticket};

/// The number of progress reports sent during one state transfer.
const REPORTS_OF_A_STATE: u64 = 16;

/// An event that a standby process reacts to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The leader names the ranks to follow and the other processes to connect to.
    Peers {
        /// The ranks of the newest world.
        ranks: BTreeSet<ProcessId>,
        /// The other standby processes.
        others: BTreeSet<ProcessId>,
    },
    /// The connection to this process is established.
    Reached(ProcessId),
    /// A connection failed or was lost. It is retried for as long as the leader names the process.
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
    Spoiled,
    /// The reduced vector of a step has arrived.
    Step {
        /// The sending rank.
        from: ProcessId,
        /// The number of the step.
        step: u64,
    },
    /// A rank has sent every step that it has applied.
    Level {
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
        ask: Ask,
    },
}

/// An action that the caller carries out.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Connect to a process, and reconnect whenever the connection is lost.
    Call(ProcessId),
    /// Close the connection to a process.
    HangUp(ProcessId),
    /// Send a request to a rank.
    Ask(ProcessId, Ask),
    /// Adopt the state made of these ranks' parts, in this order, from the given attempt.
    TakeOver(Vec<ProcessId>, u64),
    /// Apply the step that has just arrived.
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
        level: Option<u64>,
    },
}

/// The state machine of a standby process.
#[derive(Debug)]
pub struct Follower {
    me: ProcessId,
    ranks: BTreeSet<ProcessId>,
    others: BTreeSet<ProcessId>,
    reached: BTreeSet<ProcessId>,
    unreached: BTreeMap<ProcessId, String>,
    attempt: u64,
    /// The rank that sent part 0 of the last state, and therefore keeps the steps after it.
    keeper: Option<ProcessId>,
    phase: Phase,
    reported: Option<v1::Following>,
}

impl Follower {
    /// Creates a follower that knows no ranks yet.
    #[must_use]
    pub fn new(me: ProcessId) -> Self {
        Self {
            me,
            ranks: BTreeSet::new(),
            others: BTreeSet::new(),
            reached: BTreeSet::new(),
            unreached: BTreeMap::new(),
            attempt: 0,
            keeper: None,
            phase: Phase::Waiting,
            reported: None,
        }
    }

    /// Handles one input.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        match input {
            Input::Peers { ranks, others } => self.set_peers(ranks, others, outputs),
            Input::Reached(process) if self.is_known(process) => {
                self.unreached.remove(&process);
                self.reached.insert(process);
            }
            Input::Lost { process, reason } if self.is_known(process) => {
                self.unreached.insert(process, reason);
                self.reached.remove(&process);
                self.drop_source(process);
            }
            Input::Part {
                from,
                attempt,
                step,
                bytes,
            } => self.part_begins(from, attempt, step, bytes, outputs),
            Input::Arrived {
                from,
                attempt,
                bytes,
            } => self.arrived(from, attempt, bytes, outputs),
            Input::Spoiled => self.phase = Phase::Waiting,
            Input::Step { from, step } => self.step(from, step, outputs),
            Input::Level { from, step: theirs } => {
                if let Phase::Following {
                    step,
                    source,
                    missing_step,
                    level,
                } = &mut self.phase
                    && *source == Some(from)
                    && *step >= theirs
                {
                    missing_step.clear();
                    level.get_or_insert(*step);
                }
            }
            Input::Refused { from, ask } => self.refused(from, ask),
            Input::Reached(_) | Input::Lost { .. } => {}
        }
        self.request_missing(outputs);
        self.report(outputs);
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
        let all = |ranks: &BTreeSet<ProcessId>, others: &BTreeSet<ProcessId>| -> BTreeSet<_> {
            ranks.union(others).copied().collect()
        };
        let (old, new) = (all(&self.ranks, &self.others), all(&ranks, &others));
        (self.ranks, self.others) = (ranks, others);
        for process in old.difference(&new) {
            outputs.push(Output::HangUp(*process));
            self.reached.remove(process);
            self.unreached.remove(process);
        }
        // A process that has stopped being a rank sends nothing more.
        let left: Vec<ProcessId> = old.difference(&self.ranks).copied().collect();
        for process in left {
            self.drop_source(process);
        }
        outputs.extend(new.difference(&old).map(|process| Output::Call(*process)));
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

    fn refused(&mut self, from: ProcessId, ask: Ask) {
        match (&mut self.phase, ask) {
            (Phase::Fetching(_), Ask::State(ticket)) if ticket.attempt == self.attempt => {
                self.drop_source(from);
            }
            (
                Phase::Following {
                    source,
                    missing_step,
                    ..
                },
                Ask::Steps { .. },
            ) if *source == Some(from) => {
                *source = None;
                missing_step.insert(from);
            }
            _ => {}
        }
    }

    fn part(&mut self, sender: ProcessId, attempt: u64) -> Option<&mut Part> {
        let Phase::Fetching(parts) = &mut self.phase else {
            return None;
        };
        let mut parts = parts.iter_mut();
        parts.find(|part| part.sender == sender && attempt == self.attempt)
    }

    fn part_begins(
        &mut self,
        from: ProcessId,
        attempt: u64,
        step: u64,
        bytes: u64,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(part) = self.part(from, attempt) {
            part.step = Some(step);
            part.total = bytes;
            self.arrived(from, attempt, 0, outputs);
        }
    }

    fn arrived(&mut self, from: ProcessId, attempt: u64, bytes: u64, outputs: &mut Vec<Output>) {
        let Some(part) = self.part(from, attempt) else {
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
                self.keeper = senders.first().copied();
                outputs.push(Output::TakeOver(senders, attempt));
                Phase::Following {
                    step,
                    source: None,
                    missing_step: BTreeSet::new(),
                    level: None,
                }
            }
        };
    }

    fn step(&mut self, from: ProcessId, theirs: u64, outputs: &mut Vec<Output>) {
        if let Phase::Following { step, source, .. } = &mut self.phase
            && *source == Some(from)
            && *step == theirs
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
            let able = |one: &ProcessId| self.reached.contains(one) && !missing_step.contains(one);
            let mut able = self.ranks.iter().copied().filter(able).collect::<Vec<_>>();
            able.sort_by_key(|one| Some(*one) != self.keeper);
            match able.first() {
                Some(next) => {
                    *source = Some(*next);
                    outputs.push(Output::Ask(*next, Ask::Steps { from: *step }));
                }
                // A rank that is currently unreachable may still have the step.
                None if missing_step.is_empty() => {}
                None => self.phase = Phase::Waiting,
            }
        }
        let is_settled =
            |one: &ProcessId| self.reached.contains(one) || self.unreached.contains_key(one);
        if matches!(self.phase, Phase::Waiting) && self.ranks.iter().all(is_settled) {
            self.request_state(outputs);
        }
    }

    fn request_state(&mut self, outputs: &mut Vec<Output>) {
        let able: Vec<ProcessId> = self.ranks.intersection(&self.reached).copied().collect();
        if able.is_empty() {
            return;
        }
        self.attempt += 1;
        // Each standby starts at a different rank, to spread the load.
        let start = usize::try_from(self.me.0).unwrap_or_default() % able.len();
        let senders = able.iter().cycle().skip(start);
        let senders: Vec<ProcessId> = senders
            .take(able.len().min(usize::from(MAX_PARTS)))
            .copied()
            .collect();
        let parts = u8::try_from(senders.len()).unwrap_or(MAX_PARTS);
        for (part, sender) in (0u8..).zip(&senders) {
            let ticket = Ticket {
                process: self.me,
                attempt: self.attempt,
                part,
                parts,
            };
            outputs.push(Output::Ask(*sender, Ask::State(ticket)));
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
        let unreached = self.unreached.iter();
        let mut following = v1::Following {
            step: None,
            reached: self.reached.iter().map(|process| process.0).collect(),
            unreached: unreached
                .map(|(process, reason)| v1::Unreached {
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
                let taken: u64 = parts.iter().map(|part| part.bytes).sum();
                let grain = (total / REPORTS_OF_A_STATE).max(1);
                following.bytes_total = total;
                following.bytes_taken = taken - taken % grain;
            }
            Phase::Following { level, .. } => following.step = *level,
        }
        if self.reported.as_ref() != Some(&following) {
            self.reported = Some(following.clone());
            outputs.push(Output::Report(following));
        }
    }
}

#[cfg(test)]
mod tests;
