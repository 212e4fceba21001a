//! The mailbox of a standby process, which follows (replicates) running ranks until it joins their
//! world. It holds coordinator directives and events from the followed processes.

use std::collections::VecDeque;

use muster_cluster::ids::ProcessId;
use muster_proto::v1;
use muster_trainer::Progress;

use super::Control;
use crate::applied_step::AppliedStep;
use crate::feed::FeedRequest;

/// The maximum number of queued steps. When the queue is full, the receiving connection blocks.
const MAX_STEPS: usize = 2;

/// An event on a connection to a followed process.
#[derive(Debug)]
pub enum Event {
    /// The connection is established.
    Reached(ProcessId),
    /// The connection failed or was lost, for the given reason.
    Lost(ProcessId, String),
    /// A part of a state has started to arrive.
    Part {
        /// The sender.
        from: ProcessId,
        /// The fetch attempt that requested the part.
        attempt: u64,
        /// Identifies the state that the part belongs to.
        progress: Progress,
        /// The size of the part.
        bytes: u64,
    },
    /// More bytes of a part have arrived.
    Arrived {
        /// The sender.
        from: ProcessId,
        /// The fetch attempt that requested the part.
        attempt: u64,
        /// The number of bytes received so far.
        bytes: u64,
    },
    /// A part has arrived completely.
    PartComplete {
        /// The sender.
        from: ProcessId,
        /// The fetch attempt that requested the part.
        attempt: u64,
        /// The part.
        part: ReceivedPart,
    },
    /// The all-reduced gradient of a step has arrived.
    Step {
        /// The sender.
        from: ProcessId,
        /// The data needed to apply the step.
        applied_step: AppliedStep,
    },
    /// A process has sent every step that it has applied.
    CaughtUp {
        /// The process.
        from: ProcessId,
        /// The number of steps that the process has applied.
        step: u64,
    },
    /// A process does not have the requested data.
    Refused {
        /// The process.
        from: ProcessId,
        /// The refused request.
        request: FeedRequest,
    },
}

/// A part of the state received from another process.
#[derive(Debug)]
pub struct ReceivedPart {
    /// The values of the part, as consecutive slices.
    pub values: Vec<Vec<f32>>,
    /// The records up to the state's step that are not known to be durable.
    pub records: Vec<v1::StepRecord>,
    /// The position of the newest record that is known to be durable.
    pub acked: (u64, bool),
}

/// The next message for a standby process.
#[derive(Debug)]
pub enum StandbyMessage {
    /// Enter this world.
    World(v1::Assignment),
    /// The job does not need the process any more.
    ExitOrdered,
    /// Follow these processes.
    Follow(v1::Follow),
    /// An event from a followed process.
    Event(Event),
}

/// The queue of events for the follower task.
#[derive(Debug)]
pub(super) struct Mailbox {
    events: VecDeque<Event>,
    num_steps: usize,
    /// The step that is being received.
    arriving_step: Option<u64>,
    is_open: bool,
}

impl Default for Mailbox {
    fn default() -> Self {
        Self {
            events: VecDeque::new(),
            num_steps: 0,
            arriving_step: None,
            is_open: true,
        }
    }
}

impl Mailbox {
    /// Returns true if any step is queued, or if a step before `first_step` is being received.
    /// Applying that step first leaves less to fetch when the process joins at `first_step`.
    fn has_step_before(&self, first_step: u64) -> bool {
        self.num_steps > 0 || self.arriving_step.is_some_and(|step| step < first_step)
    }

    fn push(&mut self, event: Event) {
        self.num_steps += usize::from(matches!(event, Event::Step { .. }));
        if matches!(event, Event::Step { .. } | Event::Lost(..)) {
            self.arriving_step = None;
        }
        self.events.push_back(event);
    }

    fn pop(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        self.num_steps -= usize::from(matches!(event, Event::Step { .. }));
        Some(event)
    }
}

impl<L> Control<L> {
    /// Takes the next message for a standby process.
    pub fn next_standby_message(&mut self) -> Option<StandbyMessage> {
        let mailbox = &self.mailbox;
        let next_world = self
            .assignment
            .take_if(|assignment| !mailbox.has_step_before(assignment.first_step));
        if let Some(assignment) = next_world {
            return Some(StandbyMessage::World(assignment));
        }
        if self.is_exit_ordered {
            return Some(StandbyMessage::ExitOrdered);
        }
        let follow = self.follow.take().map(StandbyMessage::Follow);
        follow.or_else(|| self.mailbox.pop().map(StandbyMessage::Event))
    }

    /// Queues an event and returns whether the mailbox is still open. If the mailbox is full,
    /// returns `None` and leaves the event in `event`.
    pub fn offer(&mut self, event: &mut Option<Event>) -> Option<bool> {
        let is_step = matches!(event, Some(Event::Step { .. }));
        if is_step && self.mailbox.num_steps >= MAX_STEPS && self.mailbox.is_open {
            return None;
        }
        if let Some(event) = event.take().filter(|_| self.mailbox.is_open) {
            self.mailbox.push(event);
        }
        Some(self.mailbox.is_open)
    }

    /// Records that a step has started to arrive.
    pub fn on_step_arriving(&mut self, step: u64) {
        self.mailbox.arriving_step = Some(step);
    }

    /// Closes the mailbox when the process stops following.
    pub fn close_mailbox(&mut self) {
        self.mailbox = Mailbox {
            is_open: false,
            ..Mailbox::default()
        };
    }
}
