//! Startup validation of a replica's options and recovered log.

use crate::error::Error;
use crate::types::{Entry, EntryKind, HardState, Options, Recovered, ReplicaId, SnapshotMeta};
use crate::{change, check};

pub(super) fn check_options(options: &Options) -> Result<(), Error> {
    if options.id.0 == 0 {
        return Err(Error::ZeroId);
    }
    let Options {
        election_ticks,
        heartbeat_ticks,
        ..
    } = *options;
    if heartbeat_ticks == 0 || election_ticks <= heartbeat_ticks || election_ticks > u32::MAX / 2 {
        return Err(Error::Ticks {
            election_ticks,
            heartbeat_ticks,
        });
    }
    Ok(())
}

pub(super) fn check_recovered(recovered: &Recovered) -> Result<(), Error> {
    let HardState {
        term: hard_state_term,
        commit,
        ..
    } = recovered.hard_state;
    if hard_state_term > check::MAX_NUMBER {
        return Err(Error::TooLarge {
            name: "term",
            value: hard_state_term,
        });
    }
    let start = &recovered.start;
    check_start(start, recovered)?;
    let first = recovered.entries.first().map(|entry| entry.index);
    let first = first.map_or(start.index + 1, |first| first.clamp(1, start.index + 1));
    let mut previous_term = 1;
    for (expected, entry) in (first..).zip(&recovered.entries) {
        let Entry {
            index, term, kind, ..
        } = *entry;
        if index != expected {
            return Err(Error::Gap {
                expected,
                found: index,
            });
        }
        // The snapshot determines the term at its last index.
        let min_term = if index <= start.index { 1 } else { start.term };
        let conflicts_with_snapshot = index == start.index && term != start.term;
        if term < previous_term.max(min_term) || conflicts_with_snapshot {
            return Err(Error::TermDecreases {
                index,
                term,
                previous_term: previous_term.max(start.term),
            });
        }
        if kind == EntryKind::Config && change::decode(&entry.data).is_none() {
            return Err(Error::Membership { index });
        }
        previous_term = term;
    }
    let last = recovered.entries.last();
    let (last_index, last_term) =
        last.map_or((start.index, start.term), |last| (last.index, last.term));
    let last = last_index.max(start.index);
    if last_term.max(start.term) > hard_state_term {
        return Err(Error::TermAheadOfHardState {
            last: last_term.max(start.term),
            hard_state_term,
        });
    }
    if commit > last {
        return Err(Error::LostTail { commit, last });
    }
    Ok(())
}

fn check_start(start: &SnapshotMeta, recovered: &Recovered) -> Result<(), Error> {
    let SnapshotMeta {
        index,
        term,
        membership,
    } = start;
    let mut overlap = membership.voters.intersection(&membership.learners);
    if let Some(id) = overlap.next() {
        return Err(Error::VoterAndLearner(*id));
    }
    if membership.has(ReplicaId(0)) {
        return Err(Error::ZeroId);
    }
    for (name, value) in [("snapshot index", *index), ("snapshot term", *term)] {
        if value > check::MAX_NUMBER {
            return Err(Error::TooLarge { name, value });
        }
    }
    let has_log = *index > 0 || !recovered.entries.is_empty();
    if has_log && membership.voters.is_empty() {
        return Err(Error::NoGenesis);
    }
    Ok(())
}
