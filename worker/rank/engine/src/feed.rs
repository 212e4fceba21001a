//! The feed, a replication stream from a rank to its followers. The rank sends a part of its state
//! and then every later step. The follower's side is in [`crate::follower`].
//!
//! A follower fetches the state in parts from different ranks, and all parts must be from the same
//! step. To arrange this, it sends each of those ranks a [`Ticket`] that requests one part. The
//! ranks include their pending tickets in the metadata that they exchange in each step. Once a
//! step's metadata contains the tickets for all parts, each rank captures its part after that step.
//!
//! Ranks never wait for a follower. A follower with too many queued steps is dropped and starts
//! over.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::ids::ProcessId;
use muster_proto::v1;
use muster_trainer::{Progress, SharedValues};

/// The maximum number of ranks that a follower fetches a state from at once.
pub const MAX_PARTS: u8 = 4;

/// A follower's request for one part of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// The follower.
    pub process: ProcessId,
    /// The follower's fetch attempt. Parts from different attempts are never combined.
    pub attempt: u64,
    /// The zero-based index of the part.
    pub part: u8,
    /// The total number of parts, from 1 to [`MAX_PARTS`].
    pub parts: u8,
}

/// A follower's request to a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedRequest {
    /// A part of the rank's state.
    State(Ticket),
    /// All steps starting at a given one.
    Steps {
        /// The number of steps that the follower has applied.
        from: u64,
    },
}

/// A message to a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item<S, T> {
    /// The requested part of the state.
    Part(S),
    /// The next step to apply.
    Step(T),
    /// The follower has been sent every step that this rank has applied.
    CaughtUp {
        /// The number of steps that this rank has applied.
        step: u64,
    },
    /// This rank does not have the requested data, or has discarded it.
    Refused(FeedRequest),
}

/// A part of this process's state, ready to be sent to a follower.
#[derive(Clone, Debug)]
pub struct OutgoingPart {
    /// The follower's fetch attempt that requested the part.
    pub attempt: u64,
    /// Identifies the state that the part belongs to.
    pub progress: Progress,
    /// The values of the part, as consecutive slices.
    pub values: Vec<SharedValues>,
    /// The records up to the state's step that are not known to be durable.
    pub records: Vec<v1::StepRecord>,
    /// The position of the newest record that is known to be durable.
    pub acked: (u64, bool),
}

/// A rank's followers and their send queues. `S` is a part of the state, and `T` is the data needed
/// to apply one step.
#[derive(Debug)]
pub struct Feed<S, T> {
    /// The number of steps that this rank has applied, or `None` while it has no state.
    num_applied: Option<u64>,
    /// The last step, kept for followers that are one step behind.
    last_step: Option<(u64, T)>,
    /// The maximum number of queued steps per follower.
    max_queued: usize,
    /// The followers, keyed by connection.
    followers: BTreeMap<u64, Follower<S, T>>,
}

#[derive(Debug)]
struct Follower<S, T> {
    ticket: Option<Ticket>,
    /// Messages that are sent before any step.
    priority: VecDeque<Item<S, T>>,
    /// The steps waiting to be sent.
    steps: VecDeque<(u64, T)>,
    /// The first step to keep for the follower, or `None` if no steps are kept.
    retain_from: Option<u64>,
    /// Whether steps are being sent, which starts once the follower requests its first step.
    is_streaming: bool,
    /// Whether [`Item::CaughtUp`] has been sent since the last step.
    is_caught_up: bool,
}

impl<S, T> Default for Follower<S, T> {
    fn default() -> Self {
        Self {
            ticket: None,
            priority: VecDeque::new(),
            steps: VecDeque::new(),
            retain_from: None,
            is_streaming: false,
            is_caught_up: false,
        }
    }
}

impl<S, T> Follower<S, T> {
    fn refuse(&mut self, request: FeedRequest) {
        self.stop();
        self.priority.push_back(Item::Refused(request));
    }

    fn stop(&mut self) {
        self.steps.clear();
        self.retain_from = None;
        self.is_streaming = false;
        self.is_caught_up = false;
    }
}

impl<S, T: Clone> Feed<S, T> {
    /// Creates a feed that queues at most `max_queued` steps per follower.
    #[must_use]
    pub fn new(max_queued: usize) -> Self {
        Self {
            num_applied: None,
            last_step: None,
            max_queued,
            followers: BTreeMap::new(),
        }
    }

    /// Adds a follower on the given connection.
    pub fn add_follower(&mut self, connection: u64) {
        self.followers.insert(connection, Follower::default());
    }

    /// Removes the follower of a closed connection.
    pub fn remove_follower(&mut self, connection: u64) {
        self.followers.remove(&connection);
    }

    /// Whether this connection has a follower.
    #[must_use]
    pub fn has(&self, connection: u64) -> bool {
        self.followers.contains_key(&connection)
    }

    /// Handles a follower's request, which replaces its previous one.
    pub fn on_request(&mut self, connection: u64, request: FeedRequest) {
        let Some(follower) = self.followers.get_mut(&connection) else {
            return;
        };
        let from = match request {
            FeedRequest::State(ticket) => {
                follower.stop();
                follower.ticket = Some(ticket);
                return;
            }
            FeedRequest::Steps { from } => from,
        };
        follower.ticket = None;
        follower.steps.retain(|(step, _)| *step >= from);
        let Some(num_applied) = self.num_applied else {
            return follower.refuse(request);
        };
        if follower.steps.is_empty()
            && let Some(last_step) = self.last_step.clone().filter(|(step, _)| *step == from)
        {
            follower.steps.push_back(last_step);
        }
        let next = follower
            .steps
            .front()
            .map_or(num_applied, |(step, _)| *step);
        if next > from {
            return follower.refuse(request);
        }
        follower.retain_from = Some(from);
        follower.is_streaming = true;
        follower.is_caught_up = false;
    }

    /// Returns the pending tickets, which this rank announces to the others in the next step.
    #[must_use]
    pub fn tickets(&self) -> Vec<Ticket> {
        let followers = self.followers.values();
        followers.filter_map(|follower| follower.ticket).collect()
    }

    /// Takes each pending ticket for which all parts were announced, together with its connection.
    /// `tickets` lists the tickets announced by all ranks in a step. The parts are sent after that
    /// step.
    pub fn take_agreed(&mut self, tickets: &[Ticket]) -> Vec<(u64, Ticket)> {
        let announced: BTreeSet<&Ticket> = tickets.iter().collect();
        let is_complete = |ticket: &Ticket| {
            (0..ticket.parts).all(|part| announced.contains(&Ticket { part, ..*ticket }))
        };
        let followers = self.followers.iter_mut();
        let agreed = followers.filter_map(|(connection, follower)| {
            let ticket = follower.ticket.take_if(|ticket| is_complete(ticket))?;
            Some((*connection, ticket))
        });
        agreed.collect()
    }

    /// Queues a part of the current state for a follower. The rank that sends part 0 also keeps all
    /// later steps for that follower.
    pub fn push_part(&mut self, connection: u64, ticket: Ticket, part: S) {
        if let Some(follower) = self.followers.get_mut(&connection) {
            follower.stop();
            follower.priority.push_back(Item::Part(part));
            follower.retain_from = self.num_applied.filter(|_| ticket.part == 0);
        }
    }

    /// Refuses all pending tickets when the process group changes, because the ranks that hold them
    /// may be at different steps.
    pub fn on_new_world(&mut self) {
        for follower in self.followers.values_mut() {
            if let Some(ticket) = follower.ticket.take() {
                follower.refuse(FeedRequest::State(ticket));
            }
        }
    }

    /// Records that this rank's state was replaced by one at `step`.
    pub fn reset_to(&mut self, step: u64) {
        self.num_applied = Some(step);
        self.last_step = None;
        for follower in self.followers.values_mut() {
            if let Some(from) = follower.retain_from {
                follower.refuse(FeedRequest::Steps { from });
            }
        }
    }

    pub(crate) fn has_followers(&self) -> bool {
        !self.followers.is_empty()
    }

    /// Drops the stored last step if there are no followers. Returns `true` if there are none.
    pub(crate) fn forget_last_if_unfollowed(&mut self) -> bool {
        self.last_step.take_if(|_| self.followers.is_empty());
        self.followers.is_empty()
    }

    /// Queues a step that this rank has applied or is about to apply. Drops the followers with too
    /// many queued steps, and returns their connections for the caller to close.
    pub fn push_step(&mut self, step: u64, data: &T) -> Vec<u64> {
        self.num_applied = Some(step + 1);
        self.last_step = Some((step, data.clone()));
        let mut slow_followers = Vec::new();
        for (connection, follower) in &mut self.followers {
            if follower.retain_from.is_none_or(|from| from > step) {
                continue;
            }
            follower.is_caught_up = false;
            follower.steps.push_back((step, data.clone()));
            if follower.steps.len() > self.max_queued {
                slow_followers.push(*connection);
            }
        }
        for connection in &slow_followers {
            self.followers.remove(connection);
        }
        slow_followers
    }

    /// Takes the next message for this connection, if any.
    pub fn next(&mut self, connection: u64) -> Option<Item<S, T>> {
        let follower = self.followers.get_mut(&connection)?;
        if let Some(item) = follower.priority.pop_front() {
            return Some(item);
        }
        if !follower.is_streaming {
            return None;
        }
        if let Some((_, step)) = follower.steps.pop_front() {
            return Some(Item::Step(step));
        }
        let is_new = !std::mem::replace(&mut follower.is_caught_up, true);
        let step = self.num_applied.filter(|_| is_new)?;
        Some(Item::CaughtUp { step })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type TestItem = Item<&'static str, u64>;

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
        feed.reset_to(step);
        feed.add_follower(1);
        feed
    }

    fn drain(feed: &mut Feed<&'static str, u64>) -> Vec<TestItem> {
        std::iter::from_fn(|| feed.next(1)).collect()
    }

    #[test]
    fn part_is_copied_after_the_step_that_announces_all_tickets() {
        let mut feed = feed_at(5);
        let requested = ticket(9, 0);
        feed.on_request(1, FeedRequest::State(requested));
        assert_eq!(feed.tickets(), [requested]);
        assert_eq!(feed.take_agreed(&[requested, ticket(8, 1)]), []);
        let stale_ticket = Ticket {
            attempt: 0,
            ..ticket(9, 1)
        };
        assert_eq!(feed.take_agreed(&[requested, stale_ticket]), []);
        assert_eq!(
            feed.take_agreed(&[ticket(9, 1), requested]),
            [(1, requested)]
        );
        assert_eq!(feed.tickets(), []);
        feed.push_step(5, &5);
        feed.push_part(1, requested, "half");
        // Later steps are kept, and are sent once the part has arrived.
        feed.push_step(6, &6);
        assert_eq!(drain(&mut feed), [Item::Part("half")]);
        feed.on_request(1, FeedRequest::Steps { from: 6 });
        assert_eq!(
            drain(&mut feed),
            [Item::Step(6), Item::CaughtUp { step: 7 }]
        );
        feed.push_step(7, &7);
        assert_eq!(
            drain(&mut feed),
            [Item::Step(7), Item::CaughtUp { step: 8 }]
        );
    }

    #[test]
    fn steps_are_sent_to_a_follower_at_most_one_step_behind() {
        for (from, expected) in [
            (9, vec![Item::CaughtUp { step: 8 }]),
            (8, vec![Item::CaughtUp { step: 8 }]),
            (7, vec![Item::Step(7), Item::CaughtUp { step: 8 }]),
            (6, vec![Item::Refused(FeedRequest::Steps { from: 6 })]),
        ] {
            let mut feed = feed_at(7);
            feed.push_step(7, &7);
            feed.on_request(1, FeedRequest::Steps { from });
            assert_eq!(drain(&mut feed), expected, "from {from}");
        }
        // A follower that is ahead does not receive steps that it already has.
        let mut feed = feed_at(8);
        feed.on_request(1, FeedRequest::Steps { from: 9 });
        feed.push_step(8, &8);
        feed.push_step(9, &9);
        assert_eq!(
            drain(&mut feed),
            [Item::Step(9), Item::CaughtUp { step: 10 }]
        );
        // A rank without a state has no steps to send.
        let mut empty = Feed::<&str, u64>::new(3);
        empty.add_follower(1);
        empty.on_request(1, FeedRequest::Steps { from: 0 });
        assert_eq!(
            empty.next(1),
            Some(Item::Refused(FeedRequest::Steps { from: 0 }))
        );
    }

    #[test]
    fn slow_follower_is_dropped_without_blocking() {
        let mut feed = feed_at(0);
        feed.on_request(1, FeedRequest::Steps { from: 0 });
        for step in 0..3 {
            assert_eq!(feed.push_step(step, &step), [0; 0]);
        }
        assert_eq!(feed.push_step(3, &3), [1]);
        assert!(!feed.has(1));
        assert_eq!(feed.next(1), None);
    }

    #[test]
    fn new_world_or_new_state_refuses_outstanding_requests() {
        let mut feed = feed_at(3);
        feed.on_request(1, FeedRequest::State(ticket(9, 1)));
        feed.on_new_world();
        assert_eq!(feed.tickets(), []);
        let refused = Item::Refused(FeedRequest::State(ticket(9, 1)));
        assert_eq!(drain(&mut feed), [refused]);
        feed.on_request(1, FeedRequest::Steps { from: 3 });
        feed.reset_to(5);
        assert_eq!(
            drain(&mut feed),
            [Item::Refused(FeedRequest::Steps { from: 3 })]
        );
    }
}
