//! The events that a rank waits for while it runs a user program: the program's exit, or a
//! directive from the coordinator.

use muster_proto::v1;

use super::Control;
use crate::error::RankError;

/// The next event for a rank that runs a program.
#[derive(Debug)]
pub enum ProgramEvent<T> {
    /// The program exited.
    Exited(T),
    /// The process group must close so that its membership can change, for the given reason.
    Paused(String),
    /// The user stopped the job.
    Stopped(v1::StopReason),
    /// The rank's worker is shutting down.
    Leaving,
    /// The job has finished.
    ExitOrdered,
}

impl<L> Control<L> {
    /// Records whether the program is running. While it is, the rank neither reports that its
    /// process group is closed nor exits for its worker's shutdown, so the program has time to
    /// exit.
    pub fn set_program_running(&mut self, is_running: bool) {
        self.is_program_running = is_running;
    }

    /// Whether the rank's worker is shutting down.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.leave_requested_at.is_some()
    }

    /// Returns the next event. A stop or shutdown is returned only if `is_running` is true.
    /// `take_exit_status` returns a value once the program has exited.
    pub fn next_program_event<T>(
        &mut self,
        is_running: bool,
        take_exit_status: impl FnOnce() -> Option<T>,
    ) -> Option<Result<ProgramEvent<T>, RankError>> {
        if !self.machine.is_open() {
            return Some(Err(RankError::Closed));
        }
        if let Some(exit_status) = take_exit_status() {
            return Some(Ok(ProgramEvent::Exited(exit_status)));
        }
        let event = match self.pause_reason.take() {
            _ if self.is_exit_ordered => Some(ProgramEvent::ExitOrdered),
            _ if is_running && self.is_stopped() => self.stop.map(ProgramEvent::Stopped),
            _ if is_running && self.is_leaving() => Some(ProgramEvent::Leaving),
            Some(reason) => Some(ProgramEvent::Paused(reason)),
            None => None,
        };
        event.map(Ok)
    }
}
