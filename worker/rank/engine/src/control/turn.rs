//! The events that a rank running a program waits for: the program's exit, or an order.

use super::Control;
use crate::error::RankError;

/// The next event for a rank that runs a program.
#[derive(Debug)]
pub enum Turn<T> {
    /// The program exited.
    Ended(T),
    /// The world must close so that its ranks can change, for the given reason.
    Paused(String),
    /// The user stopped the job.
    Stopped,
    /// The job has finished.
    Dismissed,
}

impl<L> Control<L> {
    /// Returns the next event. A stop order is returned only while the program `runs`. `ended` is
    /// the program's exit status, once it has exited.
    pub fn turn<T>(&mut self, runs: bool, ended: Option<T>) -> Option<Result<Turn<T>, RankError>> {
        if !self.machine.is_open() {
            return Some(Err(RankError::Closed));
        }
        if let Some(ended) = ended {
            return Some(Ok(Turn::Ended(ended)));
        }
        let turn = match self.pause.take() {
            _ if self.is_dismissed => Some(Turn::Dismissed),
            _ if runs && self.is_stopped => Some(Turn::Stopped),
            Some(reason) => Some(Turn::Paused(reason)),
            None => None,
        };
        turn.map(Ok)
    }
}
