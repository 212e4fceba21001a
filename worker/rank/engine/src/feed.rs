//! What a rank gives to the processes that follow it: a part of its state, and each step behind it.
//! The follower's side is in [`crate::follower`].
//!
//! A state comes in parts, each from another rank, and all of them must be of one step. So a follower
//! asks its givers with one ticket; each puts the tickets that it has into its note of a step; and
//! behind the step whose notes show all parts of a ticket together, every giver copies its part.
//!
//! No rank waits for a follower: one that lets too many steps wait is dropped, and begins again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::ids::ProcessId;
use muster_proto::v1;
use muster_trainer::Head;

/// The most ranks that a follower fetches a state from at once.
pub const MAX_PARTS: u8 = 4;

/// A follower's request for one part of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// The follower.
    pub process: ProcessId,
    /// The number of the follower's attempt to fetch a state: parts of different attempts do not mix.
    pub attempt: u64,
    /// The number of the part, from 0.
    pub part: u8,
    /// How many parts the state is fetched in; from 1 to [`MAX_PARTS`].
    pub parts: u8,
}

/// A follower's request to a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// A part of the rank's state.
    State(Ticket),
    /// All steps from a given one on.
    Steps {
        /// How many steps the follower has applied.
        from: u64,
    },
}

/// A message to a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item<S, T> {
    /// The part of the state that it asked for.
    Part(S),
    /// The step that it is to apply next.
    Step(T),
    /// The follower has been sent every step that this rank has applied.
    Level {
        /// How many steps this rank has applied.
        step: u64,
    },
    /// This rank does not have what the follower asked for, or not any more.
    Refused(Ask),
}

/// A part of this process's state, ready to be sent to a follower.
#[derive(Clone, Debug)]
pub struct OutgoingPart {
    /// The follower's fetch attempt that requested the part.
    pub attempt: u64,
    /// Identifies the state that the part belongs to.
    pub head: Head,
    /// The values of the part.
    pub values: Vec<f32>,
    /// The records up to the state's step that are not known to be durable.
    pub records: Vec<v1::StepRecord>,
    /// The position of the newest record that is known to be durable.
    pub acked: (u64, bool),
}

/// The followers of one rank, and what waits for each. `S` is a part of the state, `T` the data
/// that moves another rank one step on.
#[derive(Debug)]
pub struct Feed<S, T> {
    /// How many steps this rank has applied; `None` while it has no state.
    at: Option<u64>,
    /// The last step, for a follower that is one behind.
    last: Option<(u64, T)>,
    /// How many steps may wait for one follower.
    max_waiting: usize,
    /// By connection.
    followers: BTreeMap<u64, Follower<S, T>>,
}

#[derive(Debug)]
struct Follower<S, T> {
    ticket: Option<Ticket>,
    /// Messages that go out before any step.
    first: VecDeque<Item<S, T>>,
    /// The steps that wait to be sent.
    steps: VecDeque<(u64, T)>,
    /// The first step that is kept for the follower; `None` where none is.
    keeps_from: Option<u64>,
    /// Whether steps are sent: the follower has said from which on.
    flows: bool,
    /// Whether the follower has heard [`Item::Level`] behind the last step.
    is_level: bool,
}

impl<S, T> Default for Follower<S, T> {
    fn default() -> Self {
        Self {
            ticket: None,
            first: VecDeque::new(),
            steps: VecDeque::new(),
            keeps_from: None,
            flows: false,
            is_level: false,
        }
    }
}

impl<S, T> Follower<S, T> {
    fn refuse(&mut self, ask: Ask) {
        self.stop();
        self.first.push_back(Item::Refused(ask));
    }

    fn stop(&mut self) {
        self.steps.clear();
        self.keeps_from = None;
        self.flows = false;
        self.is_level = false;
    }
}

impl<S, T: Clone> Feed<S, T> {
    /// A feed that lets at most so many steps wait for a follower.
    #[must_use]
    pub fn new(max_waiting: usize) -> Self {
        Self {
            at: None,
            last: None,
            max_waiting,
            followers: BTreeMap::new(),
        }
    }

    /// A process follows, over the connection of this number.
    pub fn connected(&mut self, connection: u64) {
        self.followers.insert(connection, Follower::default());
    }

    /// A connection has ended.
    pub fn gone(&mut self, connection: u64) {
        self.followers.remove(&connection);
    }

    /// Whether a process follows over this connection.
    #[must_use]
    pub fn has(&self, connection: u64) -> bool {
        self.followers.contains_key(&connection)
    }

    /// A follower asks for something, which replaces its earlier request.
    pub fn asked(&mut self, connection: u64, ask: Ask) {
        let Some(follower) = self.followers.get_mut(&connection) else {
            return;
        };
        let from = match ask {
            Ask::State(ticket) => {
                follower.stop();
                follower.ticket = Some(ticket);
                return;
            }
            Ask::Steps { from } => from,
        };
        follower.ticket = None;
        follower.steps.retain(|(step, _)| *step >= from);
        let Some(at) = self.at else {
            return follower.refuse(ask);
        };
        if follower.steps.is_empty()
            && let Some(last) = self.last.clone().filter(|(step, _)| *step == from)
        {
            follower.steps.push_back(last);
        }
        let next = follower.steps.front().map_or(at, |(step, _)| *step);
        if next > from {
            return follower.refuse(ask);
        }
        follower.keeps_from = Some(from);
        follower.flows = true;
        follower.is_level = false;
    }

    /// The tickets of this rank's followers, for its note of the next step.
    #[must_use]
    pub fn tickets(&self) -> Vec<Ticket> {
        let followers = self.followers.values();
        followers.filter_map(|follower| follower.ticket).collect()
    }

    /// The followers that are to be given their parts behind the step whose notes hold these
    /// tickets, by connection.
    pub fn agreed(&mut self, notes: &[Ticket]) -> Vec<(u64, Ticket)> {
        let held: BTreeSet<&Ticket> = notes.iter().collect();
        let is_held = |ticket: &Ticket| {
            (0..ticket.parts).all(|part| held.contains(&Ticket { part, ..*ticket }))
        };
        let followers = self.followers.iter_mut();
        let agreed = followers.filter_map(|(connection, follower)| {
            let ticket = follower.ticket.take_if(|ticket| is_held(ticket))?;
            Some((*connection, ticket))
        });
        agreed.collect()
    }

    /// Gives a follower its part of the state as it is now. Of the ranks that give a state
    /// together, the one that gives part 0 keeps the steps from there on.
    pub fn give(&mut self, connection: u64, ticket: Ticket, part: S) {
        if let Some(follower) = self.followers.get_mut(&connection) {
            follower.stop();
            follower.first.push_back(Item::Part(part));
            follower.keeps_from = self.at.filter(|_| ticket.part == 0);
        }
    }

    /// Another world begins. Parts that are not copied yet will not be: the ranks that hold the
    /// tickets may have applied different steps.
    pub fn entered(&mut self) {
        for follower in self.followers.values_mut() {
            if let Some(ticket) = follower.ticket.take() {
                follower.refuse(Ask::State(ticket));
            }
        }
    }

    /// This rank has another state, which has seen so many steps.
    pub fn restarted(&mut self, step: u64) {
        self.at = Some(step);
        self.last = None;
        for follower in self.followers.values_mut() {
            if let Some(from) = follower.keeps_from {
                follower.refuse(Ask::Steps { from });
            }
        }
    }

    /// This rank has applied a step, or is about to. Returns the connections of followers that have
    /// let too many steps wait: they follow no more, and the caller closes them.
    pub fn applied(&mut self, step: u64, what: &T) -> Vec<u64> {
        self.at = Some(step + 1);
        self.last = Some((step, what.clone()));
        let mut slow = Vec::new();
        for (connection, follower) in &mut self.followers {
            if follower.keeps_from.is_none_or(|from| from > step) {
                continue;
            }
            follower.is_level = false;
            follower.steps.push_back((step, what.clone()));
            if follower.steps.len() > self.max_waiting {
                slow.push(*connection);
            }
        }
        for connection in &slow {
            self.followers.remove(connection);
        }
        slow
    }

    /// The next message over this connection, if one waits.
    pub fn next(&mut self, connection: u64) -> Option<Item<S, T>> {
        let follower = self.followers.get_mut(&connection)?;
        if let Some(first) = follower.first.pop_front() {
            return Some(first);
        }
        if !follower.flows {
            return None;
        }
        if let Some((_, step)) = follower.steps.pop_front() {
            return Some(Item::Step(step));
        }
        let is_news = !std::mem::replace(&mut follower.is_level, true);
        let step = self.at.filter(|_| is_news)?;
        Some(Item::Level { step })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Fed = Item<&'static str, u64>;

    fn ticket(process: u64, part: u8) -> Ticket {
        Ticket {
            process: ProcessId(process),
            attempt: 1,
            part,
            parts: 2,
        }
    }

    fn feed_at(step: u64) -> Feed<&'static str, u64> {
        let mut feed = Feed::new(3);
        feed.restarted(step);
        feed.connected(1);
        feed
    }

    fn all(feed: &mut Feed<&'static str, u64>) -> Vec<Fed> {
        std::iter::from_fn(|| feed.next(1)).collect()
    }

    #[test]
    fn a_part_is_copied_behind_the_step_whose_notes_hold_all_parts_of_its_ticket() {
        let mut feed = feed_at(5);
        let mine = ticket(9, 0);
        feed.asked(1, Ask::State(mine));
        assert_eq!(feed.tickets(), [mine]);
        assert_eq!(feed.agreed(&[mine, ticket(8, 1)]), []);
        let older = Ticket {
            attempt: 0,
            ..ticket(9, 1)
        };
        assert_eq!(feed.agreed(&[mine, older]), []);
        assert_eq!(feed.agreed(&[ticket(9, 1), mine]), [(1, mine)]);
        assert_eq!(feed.tickets(), []);
        feed.applied(5, &5);
        feed.give(1, mine, "half");
        // Later steps are kept, and go out once the part has arrived.
        feed.applied(6, &6);
        assert_eq!(all(&mut feed), [Item::Part("half")]);
        feed.asked(1, Ask::Steps { from: 6 });
        assert_eq!(all(&mut feed), [Item::Step(6), Item::Level { step: 7 }]);
        feed.applied(7, &7);
        assert_eq!(all(&mut feed), [Item::Step(7), Item::Level { step: 8 }]);
    }

    #[test]
    fn steps_are_given_to_a_follower_that_is_at_most_one_behind() {
        for (from, expected) in [
            (9, vec![Item::Level { step: 8 }]),
            (8, vec![Item::Level { step: 8 }]),
            (7, vec![Item::Step(7), Item::Level { step: 8 }]),
            (6, vec![Item::Refused(Ask::Steps { from: 6 })]),
        ] {
            let mut feed = feed_at(7);
            feed.applied(7, &7);
            feed.asked(1, Ask::Steps { from });
            assert_eq!(all(&mut feed), expected, "from {from}");
        }
        // A follower that is ahead is not sent steps that it has.
        let mut feed = feed_at(8);
        feed.asked(1, Ask::Steps { from: 9 });
        feed.applied(8, &8);
        feed.applied(9, &9);
        assert_eq!(all(&mut feed), [Item::Step(9), Item::Level { step: 10 }]);
        // And a rank without a state has no steps.
        let mut empty = Feed::<&str, u64>::new(3);
        empty.connected(1);
        empty.asked(1, Ask::Steps { from: 0 });
        assert_eq!(empty.next(1), Some(Item::Refused(Ask::Steps { from: 0 })));
    }

    #[test]
    fn a_follower_that_is_too_slow_is_dropped_and_nobody_waits() {
        let mut feed = feed_at(0);
        feed.asked(1, Ask::Steps { from: 0 });
        for step in 0..3 {
            assert_eq!(feed.applied(step, &step), [0; 0]);
        }
        assert_eq!(feed.applied(3, &3), [1]);
        assert!(!feed.has(1));
        assert_eq!(feed.next(1), None);
    }

    #[test]
    fn another_world_or_another_state_ends_what_was_promised() {
        let mut feed = feed_at(3);
        feed.asked(1, Ask::State(ticket(9, 1)));
        feed.entered();
        assert_eq!(feed.tickets(), []);
        let refused = Item::Refused(Ask::State(ticket(9, 1)));
        assert_eq!(all(&mut feed), [refused]);
        feed.asked(1, Ask::Steps { from: 3 });
        feed.restarted(5);
        assert_eq!(all(&mut feed), [Item::Refused(Ask::Steps { from: 3 })]);
    }
}
