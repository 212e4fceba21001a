//! Runs one collective operation: feeds events to its state machine, and sends the frames that it
//! produces.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use muster_cluster::tree::IndexRange;

use super::{Group, NextEvent};
use crate::error::Error;
use crate::frame::PART_BYTES;
use crate::queue::{PushError, WhenFull};
use crate::reduction::{Input, Operation, Output, Reduced, Reduction};
use crate::values::Values;

/// An operation's timeout divided by the length of one grace period
/// ([`Reduction::num_grace_periods`]).
const TIMEOUT_PER_GRACE_PERIOD: u32 = 8;

impl Group {
    pub(super) fn run(
        &mut self,
        operation: Operation,
        borrowed: Option<(IndexRange, Values)>,
        timeout: Duration,
    ) -> Result<Reduced, Error> {
        self.check_usable()?;
        let machine = match self.overlap.take() {
            Some(overlap) => overlap
                .complete(operation, borrowed)
                .map_err(|error| self.fail(error))?,
            None => Reduction::without_local_input(
                &self.topology,
                self.sequence,
                &operation,
                &self.pool,
            )?
            .with_local_input(operation, borrowed)?,
        };
        self.run_machine(machine, timeout)
    }

    pub(super) fn run_machine(
        &mut self,
        machine: Reduction,
        timeout: Duration,
    ) -> Result<Reduced, Error> {
        self.is_running = true;
        self.transport.begin_polling();
        let result = self.drive(machine, timeout);
        self.transport.end_polling();
        self.is_running = false;
        self.sequence += 1;
        self.num_sent = 0;
        result.map_err(|error| self.fail(error))
    }

    fn drive(&mut self, mut machine: Reduction, timeout: Duration) -> Result<Reduced, Error> {
        let mut deadline = Instant::now().checked_add(timeout);
        let mut num_grace_periods = 0;
        let mut outputs = Vec::new();
        self.stragglers.begin();
        let mut inputs: VecDeque<Input> = VecDeque::from([Input::Start]);
        for (from, frame) in self.next_op_frames.drain(..) {
            inputs.push_back(Input::Frame { from, frame });
        }
        // Apply losses after the frames: a rank may have sent everything needed before it left.
        for (rank, reason) in &self.lost_peers {
            inputs.push_back(Input::Lost {
                rank: *rank,
                reason: *reason,
            });
        }
        loop {
            let input = match inputs.pop_front() {
                Some(input) => input,
                None => match self.next_event(deadline) {
                    NextEvent::Event(event) => match self.route_event(event)? {
                        Some(input) => input,
                        None => continue,
                    },
                    NextEvent::Revoked => Input::Revoke,
                    NextEvent::TimedOut if (self.was_paused)(timeout) => {
                        deadline = Instant::now().checked_add(timeout);
                        continue;
                    }
                    NextEvent::TimedOut if num_grace_periods < machine.num_grace_periods() => {
                        num_grace_periods += 1;
                        deadline = Instant::now().checked_add(timeout / TIMEOUT_PER_GRACE_PERIOD);
                        continue;
                    }
                    NextEvent::TimedOut => Input::Deadline,
                },
            };
            if let Input::Frame { from, frame } = &input {
                self.stragglers.record_frame(*from, &frame.body);
                // The timeout limits the time without progress, and not the length of the vector.
                if frame.num_bytes() >= PART_BYTES {
                    deadline = Instant::now().checked_add(timeout);
                }
            }
            machine.handle(input, &mut outputs);
            if machine.have_all_started() {
                self.stragglers.record_all_started();
            }
            if self.execute(&mut outputs)? {
                return Ok(machine.finish().expect("a finished reduction has a result"));
            }
        }
    }

    /// Executes the state machine's outputs while the rank is polling. Returns whether the
    /// operation is done.
    pub(super) fn execute(&mut self, outputs: &mut Vec<Output>) -> Result<bool, Error> {
        for output in outputs.drain(..) {
            let (to, frame) = match output {
                Output::Send { to, frame } => (to, frame),
                Output::Done => return Ok(true),
                Output::Failed(error) => return Err(error),
            };
            if self.transmit(to, frame, WhenFull::Fail) == Err(PushError::Full) {
                let detail = "it is not accepting any more frames".to_owned();
                return Err(Error::Protocol { rank: to, detail });
            }
            self.num_sent += 1;
            if let Some(on_sent) = &mut self.on_sent {
                self.transport.end_polling();
                on_sent.notify(self.num_sent, to);
                self.transport.begin_polling();
            }
        }
        Ok(false)
    }
}
