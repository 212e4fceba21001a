//! Checks of the invariants of the coordinators' Raft group. Each term has at most one leader, and
//! all members agree on the log, the event stream and the state after each entry. An acknowledged
//! reply is never lost or changed, and every later read reflects it.

use std::collections::BTreeMap;

use muster_cluster::apply::CommandResult;
use muster_coordinator_core::Coordinator;
use muster_coordinator_core::consensus::{Entry, Role, Status};

use crate::rng::mix;

/// States are compared after every entry whose index is a multiple of this value.
const COMPARISON_INTERVAL: u64 = 4;

/// An entry's term and a hash of its data.
type EntryDigest = (u64, u64);

/// The log entries that one replica has written, by index.
#[derive(Debug, Default)]
pub(crate) struct WrittenLog(BTreeMap<u64, Entry>);

impl WrittenLog {
    pub(crate) fn from_entries(entries: &[Entry]) -> Self {
        let mut written = Self::default();
        written.append(entries);
        written
    }

    pub(crate) fn append(&mut self, entries: &[Entry]) {
        if let Some(first) = entries.first() {
            self.0.split_off(&first.index);
        }
        let entries = entries.iter().map(|entry| (entry.index, entry.clone()));
        self.0.extend(entries);
    }

    pub(crate) fn get(&self, index: u64) -> Option<&Entry> {
        self.0.get(&index)
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let fold = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    mix(bytes.iter().fold(0xcbf2_9ce4_8422_2325, fold))
}

/// The combined state of all replicas, as observed by the oracle.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    violations: Vec<String>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    entries: BTreeMap<u64, EntryDigest>,
    /// The hashes of all events, in order.
    events: Vec<u64>,
    /// The hash of the state after each entry, by index.
    states: BTreeMap<u64, u64>,
    /// The highest index that any member has applied.
    max_applied: u64,
    /// The applied entries that the audit of a queue simulation has not read yet.
    pub(crate) new_entries: Vec<Entry>,
    answers: BTreeMap<u64, CommandResult>,
    /// For each pending read, the last applied entry and the answered requests at the time it
    /// started.
    reads: BTreeMap<u64, (u64, Vec<u64>)>,
    /// Whether to skip the periodic comparison of states, which encodes a snapshot of every job.
    /// Restored and final states are always compared.
    pub(crate) skips_periodic_comparison: bool,
    pub(crate) num_elections: u64,
    pub(crate) num_reads: u64,
}

impl Replicas {
    pub(super) fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    pub(crate) fn max_applied(&self) -> u64 {
        self.max_applied
    }

    pub(crate) fn leader_of(&self, term: u64) -> Option<u64> {
        self.leaders.get(&term).copied()
    }

    /// Checks from a member's status that its term has only one leader.
    pub(crate) fn check_leader(&mut self, id: u64, status: &Status) {
        if status.role != Role::Leader {
            return;
        }
        let mut is_new = false;
        let first = *self.leaders.entry(status.term).or_insert_with(|| {
            is_new = true;
            id
        });
        self.num_elections += u64::from(is_new);
        if first != id {
            self.violations.push(format!(
                "{first} and {id} are both leaders of term {}",
                status.term
            ));
        }
    }

    /// Checks that all members apply the same entry at an index. `entry` is `None` if this member
    /// never wrote the entry.
    pub(crate) fn check_applied(&mut self, id: u64, index: u64, entry: Option<&Entry>) {
        let Some(entry) = entry else {
            let violation = format!("{id} applied entry {index}, which it never wrote");
            self.violations.push(violation);
            return;
        };
        if index > self.max_applied {
            self.max_applied = index;
            self.new_entries.push(entry.clone());
        }
        let digest = (entry.term, hash(&entry.data));
        let first = *self.entries.entry(index).or_insert(digest);
        if first != digest {
            self.violations.push(format!(
                "{id} applied entry {index} of term {}, but another member applied a \
                 different entry of term {} at that index",
                digest.0, first.0
            ));
        }
    }

    /// Compares a member's state with that of the other members, once every [`COMPARISON_INTERVAL`]
    /// entries.
    pub(crate) fn check_state(&mut self, state_machine: &Coordinator, index: u64) {
        if index.is_multiple_of(COMPARISON_INTERVAL) && !self.skips_periodic_comparison {
            self.compare(state_machine, index);
        }
    }

    /// Checks a state that a member restored from a snapshot.
    pub(crate) fn check_restored(&mut self, state_machine: &Coordinator, index: u64) {
        if index > self.max_applied {
            let violation = format!("a snapshot covers entry {index}, which no member applied");
            self.violations.push(violation);
        }
        self.compare(state_machine, index);
    }

    pub(crate) fn compare(&mut self, state_machine: &Coordinator, index: u64) {
        let state = hash(&state_machine.replicated().snapshot().encode());
        let first = *self.states.entry(index).or_insert(state);
        if first != state {
            let id = state_machine.options().id.0;
            self.violations.push(format!(
                "{id} has a different state after entry {index} than another member"
            ));
        }
    }

    /// Checks that all members have the same event at `position`.
    pub(crate) fn check_event(&mut self, id: u64, position: usize, line: &str) {
        let event = hash(line.as_bytes());
        match self.events.get(position) {
            Some(first) if *first == event => {}
            None if position == self.events.len() => self.events.push(event),
            _ => self.violations.push(format!(
                "{id} emitted a different event at position {position} than another member: {line}"
            )),
        }
    }

    /// Checks all of a member's events after it has received them from another member.
    pub(crate) fn check_events<'a>(&mut self, id: u64, lines: impl Iterator<Item = &'a str>) {
        for (position, line) in lines.enumerate() {
            self.check_event(id, position, line);
        }
    }

    /// Returns the number of events in the stream.
    pub(crate) fn num_events(&self) -> usize {
        self.events.len()
    }

    /// Checks that a retried request gets the same reply.
    pub(crate) fn check_reply(&mut self, number: u64, answer: &CommandResult) {
        let first = self.answers.entry(number).or_insert_with(|| answer.clone());
        let comparable =
            |answer: &CommandResult| answer.clone().map_err(|refusal| refusal.to_string());
        if comparable(first) != comparable(answer) {
            let violation =
                format!("request {number} was answered with {first:?}, and then with {answer:?}");
            self.violations.push(violation);
        }
    }

    /// Records the start of a linearizable read.
    pub(crate) fn record_read_start(&mut self, number: u64) {
        let answered_requests = self.answers.keys().copied().collect();
        self.reads
            .insert(number, (self.max_applied, answered_requests));
    }

    /// Checks that the state returned to a read is not stale.
    pub(crate) fn check_read(&mut self, number: u64, state_machine: &Coordinator) {
        let Some((index, answered_requests)) = self.reads.remove(&number) else {
            return;
        };
        self.num_reads += 1;
        let id = state_machine.options().id.0;
        let applied = state_machine.status().applied;
        if applied < index {
            self.violations.push(format!(
                "{id} answered a read at entry {applied}, but entry {index} was applied \
                 before the read started"
            ));
        }
        let is_unknown = |number: &&u64| {
            let request = u128::from(**number).to_le_bytes();
            state_machine
                .state()
                .responses
                .response_to(request)
                .is_none()
        };
        if let Some(number) = answered_requests.iter().find(is_unknown) {
            self.violations.push(format!(
                "{id} answered a read without request {number}, which was acknowledged \
                 before the read started"
            ));
        }
    }
}
