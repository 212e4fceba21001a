//! The events that a rank waits for while it runs a user program: the program's exit, or an order
//! from the coordinator.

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
    Stopped,
    /// The job has finished.
    Dismissed,
}

impl<L> Control<L> {
    /// Returns the next event. A stop order is returned only if `is_running` is true. `exit_status`
    /// is set once the program has exited.
    pub fn next_program_event<T>(
        &mut self,
        is_running: bool,
        exit_status: Option<T>,
    ) -> Option<Result<ProgramEvent<T>, RankError>> {
        if !self.machine.is_open() {
            return Some(Err(RankError::Closed));
        }
        if let Some(exit_status) = exit_status {
            return Some(Ok(ProgramEvent::Exited(exit_status)));
        }
        let event = match self.pause_reason.take() {
            _ if self.is_dismissed => Some(ProgramEvent::Dismissed),
            _ if is_running && self.is_stopped => Some(ProgramEvent::Stopped),
            Some(reason) => Some(ProgramEvent::Paused(reason)),
            None => None,
        };
        event.map(Ok)
    }
}
