//! How a rank closes its world, at once or behind a step that is being applied, and what it reports then.

use muster_proto::v1;

use super::{Phase, RankMachine};

/// Why a generation is closed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cause {
    /// The peers that did not answer any more.
    pub lost: Vec<u32>,
    /// The ranks whose results are wrong, this one perhaps among them.
    pub suspects: Vec<u32>,
    /// The cause in words, for people.
    pub reason: String,
    /// Whether all ranks close the world behind the same step, because they were told to.
    pub paused: bool,
    /// The exit code of the rank's program, if its failure is the cause; otherwise 0.
    pub program_exit_code: u8,
}

impl RankMachine {
    /// Closes a generation: the rank applies nothing more of it, and reports what it holds. A
    /// generation that it is not in, or has closed before, changes nothing.
    pub fn close(&mut self, generation: u64, cause: Cause) {
        if generation != self.generation() || generation == 0 {
            return;
        }
        match &mut self.phase {
            Phase::Closed => {}
            Phase::Applying { close } | Phase::Following { close, .. } => {
                close.get_or_insert(cause);
            }
            Phase::Waiting { .. } => {
                self.plan.generation = generation;
                self.shut(cause);
            }
            Phase::Open => self.shut(cause),
        }
    }

    /// The work ends without another step, as it does on all ranks of the world.
    pub(crate) fn stop(&mut self) {
        self.stopping = true;
    }

    pub(super) fn shut(&mut self, cause: Cause) {
        self.phase = Phase::Closed;
        // The work did not get to its end in this world, so that there is no end to report.
        self.done = None;
        self.has_ended = false;
        self.closed = Some(v1::Closed {
            lost: cause.lost,
            suspects: cause.suspects,
            reason: cause.reason,
            holdings: Some(self.holdings.message()),
            paused: cause.paused,
            program_exit_code: cause.program_exit_code.into(),
        });
    }

    /// Leaves the phase in which a close had to wait, and closes the world if one came meanwhile.
    pub(super) fn settle(&mut self) {
        let close = match std::mem::replace(&mut self.phase, Phase::Open) {
            Phase::Applying { close } => close,
            Phase::Following { generation, close } => {
                self.phase = Phase::Waiting { generation };
                if close.is_some() {
                    self.plan.generation = generation;
                }
                close
            }
            other => {
                self.phase = other;
                None
            }
        };
        if let Some(cause) = close {
            self.shut(cause);
        }
    }
}
