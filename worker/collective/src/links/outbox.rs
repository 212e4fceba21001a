//! The queue of outgoing frames for one link. An all-reduce sends partial *sums*, final *totals*,
//! and the rank's metadata.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};

use super::context::lock;
use crate::frame::{Body, Frame};
use crate::queue::{BACKPRESSURE_LIMIT, MAX_QUEUED, PushError, WhenFull, time_left};

/// A FIFO queue of frames, with two exceptions within an operation.
///
/// - Totals overtake sums. A new total is still in the CPU cache and occupies extra memory, whereas
///   a sum is a slice of a vector that is live anyway.
/// - The metadata overtakes both, because peers use its arrival time to tell when this rank was
///   ready. Delaying the metadata would make a slow link look like slow computation.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    state: Mutex<State>,
    space: Condvar,
}

#[derive(Debug, Default)]
struct State {
    frames: VecDeque<Frame>,
    /// The sums that a newly queued total may overtake. They are sent after `frames`.
    sums: VecDeque<Frame>,
    is_closed: bool,
}

impl State {
    fn len(&self) -> usize {
        self.frames.len() + self.sums.len()
    }
}

impl Outbox {
    pub(super) fn push(&self, frame: Frame, when_full: WhenFull) -> Result<(), PushError> {
        let mut state = lock(&self.state);
        loop {
            let remaining = match when_full {
                _ if state.is_closed => return Err(PushError::Closed),
                WhenFull::Fail if state.len() >= MAX_QUEUED => None,
                WhenFull::Wait(deadline) if state.len() >= BACKPRESSURE_LIMIT => {
                    time_left(deadline)
                }
                _ => break,
            };
            let woken = self
                .space
                .wait_timeout(state, remaining.ok_or(PushError::Full)?);
            (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
        let State { frames, sums, .. } = &mut *state;
        match frame.body {
            Body::PartialSum { .. } => sums.push_back(frame),
            Body::TotalSum { .. } => frames.push_back(frame),
            Body::Metadata { .. } | Body::Bundle(_) => {
                let can_overtake = |queued: &Frame| {
                    queued.sequence == frame.sequence
                        && matches!(queued.body, Body::PartialSum { .. } | Body::TotalSum { .. })
                };
                frames.extend(sums.drain(..sums.partition_point(|sum| !can_overtake(sum))));
                let previous = frames.iter().rposition(|queued| !can_overtake(queued));
                frames.insert(previous.map_or(0, |index| index + 1), frame);
            }
            _ => frames.extend(sums.drain(..).chain([frame])),
        }
        Ok(())
    }

    pub(super) fn pop(&self) -> Option<Frame> {
        let mut state = lock(&self.state);
        if state.len() == BACKPRESSURE_LIMIT {
            self.space.notify_all();
        }
        state.frames.pop_front().or_else(|| state.sums.pop_front())
    }

    /// Returns the queued goodbye (disconnect notice), if any.
    pub(super) fn goodbye(&self) -> Option<Frame> {
        lock(&self.state)
            .frames
            .back()
            .filter(|last| matches!(last.body, Body::Goodbye(_)))
            .cloned()
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.state).len() == 0
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Rejects further frames. Frames that are already queued are still sent.
    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
    }

    /// Rejects further frames and discards the queued ones.
    pub(super) fn clear(&self) {
        *lock(&self.state) = State {
            is_closed: true,
            ..State::default()
        };
        self.space.notify_all();
    }

    /// Like [`Self::clear`], but queues `last` as the final frame. Does nothing if already closed.
    pub(super) fn close_with(&self, last: Frame) {
        let mut state = lock(&self.state);
        if !state.is_closed {
            *state = State {
                frames: [last].into(),
                sums: VecDeque::new(),
                is_closed: true,
            };
            self.space.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::tree::IndexRange;
    use muster_cluster::{Generation, History, RankId, Step};

    use super::*;
    use crate::frame::Part;
    use crate::values::Values;

    fn frame(sequence: u64, kind: char) -> Frame {
        let piece = 0;
        let subtree = IndexRange::new(0, 1);
        let values = Values::new(Vec::new());
        let body = match kind {
            's' => Body::PartialSum {
                piece,
                subtree,
                values,
            },
            't' => Body::TotalSum { piece, values },
            'n' => Body::Bundle(Part {
                part: 0,
                num_parts: 1,
                bytes: Vec::new().into(),
            }),
            _ => Body::Heartbeat,
        };
        Frame {
            history: History(0),
            generation: Generation(0),
            from: RankId(0),
            step: Step(0),
            sequence,
            body,
        }
    }

    fn outbox_with(kinds: &str) -> Outbox {
        let outbox = Outbox::default();
        for (number, kind) in (0..).zip(kinds.chars()) {
            outbox
                .push(frame(number, kind), WhenFull::Fail)
                .expect("the queue has space");
        }
        outbox
    }

    fn drain_sequences(outbox: &Outbox) -> Vec<u64> {
        std::iter::from_fn(|| Some(outbox.pop()?.sequence)).collect()
    }

    #[test]
    fn totals_overtake_only_the_sums_of_their_operation() {
        let outbox = outbox_with("-sstt-st-");
        outbox.close();
        assert_eq!(drain_sequences(&outbox), [0, 3, 4, 1, 2, 5, 7, 6, 8]);
    }

    #[test]
    fn metadata_overtakes_frames_that_its_operation_sent_early() {
        let outbox = outbox_with("s");
        for kind in "ssnn".chars() {
            outbox
                .push(frame(1, kind), WhenFull::Fail)
                .expect("the queue has space");
        }
        let expected = [(0, 's'), (1, 'n'), (1, 'n'), (1, 's'), (1, 's')];
        for (sequence, kind) in expected {
            assert_eq!(outbox.pop(), Some(frame(sequence, kind)));
        }
        for kind in "stn".chars() {
            outbox
                .push(frame(2, kind), WhenFull::Fail)
                .expect("the queue has space");
        }
        for kind in "nts".chars() {
            assert_eq!(outbox.pop(), Some(frame(2, kind)));
        }
    }

    #[test]
    fn only_the_first_final_frame_is_kept() {
        let outbox = outbox_with(&"-s".repeat(BACKPRESSURE_LIMIT));
        for last in [7, 8] {
            outbox.close_with(frame(last, '-'));
        }
        assert_eq!(
            outbox.push(frame(9, '-'), WhenFull::Wait(None)),
            Err(PushError::Closed)
        );
        assert_eq!(drain_sequences(&outbox), [7]);
    }
}
