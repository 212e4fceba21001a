//! Closes a rank's world (its current process group, numbered by a generation) and builds the
//! resulting report. If a step is being applied, the close is deferred until that step is done.
//!
//! The report lists the rank's holdings: the training state and partial results that it has.

use muster_proto::v1;

use super::{Phase, RankMachine};

/// The cause of closing a generation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cause {
    /// The peers that stopped responding.
    pub lost: Vec<u32>,
    /// The ranks that computed wrong results, possibly including this one.
    pub suspects: Vec<u32>,
    /// The ranks of a machine with a bad link, possibly including this one.
    pub isolated: Vec<u32>,
    /// A human-readable description.
    pub reason: String,
    /// Whether all ranks were ordered to close the world after the same step.
    pub paused: bool,
    /// The exit code of the rank's program, if its failure is the cause; otherwise 0.
    pub program_exit_code: u8,
    /// Whether the rank's script has failed so early that a restart would probably fail again.
    pub failed_at_start: bool,
}

impl Cause {
    /// Returns the cause of a world in which a test has found the machine of `ranks` unreachable.
    #[must_use]
    pub fn dead_link(ranks: Vec<u32>, reason: String) -> Self {
        Self {
            lost: ranks.clone(),
            isolated: ranks,
            reason,
            ..Self::default()
        }
    }
}

impl RankMachine {
    /// Whether the world closes once the current step is applied.
    pub(crate) fn has_deferred_close(&self) -> bool {
        matches!(
            self.phase,
            Phase::Applying { close: Some(_) } | Phase::Following { close: Some(_), .. }
        )
    }

    /// Closes a generation: the rank applies no more of its steps, and reports which state and
    /// partial results it holds. Has no effect if the rank is not in that generation or has already
    /// closed it.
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
                self.close_now(cause);
            }
            Phase::Open => self.close_now(cause),
        }
    }

    /// Removes the previous step's all-reduced gradient from the holdings. Returns `false` if the
    /// world is not open, in which case the holdings may already have been reported.
    pub(crate) fn drop_reduced_vector(&mut self) -> bool {
        let is_open = self.phase == Phase::Open;
        self.holdings.has_reduced_vector &= !is_open;
        is_open
    }

    /// Sets the holdings of a rank in a replica group. `step` is the number of committed steps.
    pub(crate) fn set_group_holdings(&mut self, step: Option<u64>, group: v1::GroupHoldings) {
        self.holdings.step = step;
        self.holdings.group = Some(group);
    }

    /// Stops training without running another step. All ranks of the world must do the same.
    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    pub(super) fn close_now(&mut self, cause: Cause) {
        self.phase = Phase::Closed;
        // The work did not finish in this world, so completion must not be reported.
        self.done = None;
        self.is_finished = false;
        self.closed = Some(v1::Closed {
            lost: cause.lost,
            suspects: cause.suspects,
            isolated: cause.isolated,
            reason: cause.reason,
            holdings: Some(self.holdings.to_proto()),
            paused: cause.paused,
            program_exit_code: cause.program_exit_code.into(),
            failed_at_start: cause.failed_at_start,
        });
    }

    /// Leaves a phase that defers closing, and closes the world if a close was deferred.
    pub(super) fn resolve_deferred_close(&mut self) {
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
            self.close_now(cause);
        }
    }
}
