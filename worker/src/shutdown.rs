//! Graceful shutdown of a worker: its ranks leave first, each as soon as it can without losing a
//! step. The ranks agree among themselves on when each may leave.

use std::time::{Duration, Instant};

use muster_proto::v1;
use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use crate::write_progress::WriteProgress;

/// The variable with the coordinator's address, on a run's later nodes that see its checkpoint
/// folder. Their ranks save their state if that address stops answering (ADR 69).
pub const FIRST_NODE_ENV_VAR: &str = "MUSTER_TREE_FIRST_NODE";

/// The signal that a parent sends to ask a Muster process to shut down. Tools that stop a whole
/// machine, control group or session use other signals. This signal therefore identifies the parent
/// as the sender.
pub const SHUTDOWN_SIGNAL: Signal = Signal::POWER;

/// The time for which leaving ranks may write nothing. A user who cannot wait can request shutdown
/// a second time ([`Shutdown::immediate`]).
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// The shorter time limit that applies while the worker is disconnected, if a checkpoint is useless
/// without a coordinator to commit it.
const DISCONNECTED_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Tokens for requesting a worker's shutdown.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    /// Cancelling this token shuts the worker down without losing a step.
    pub graceful: CancellationToken,
    /// Cancelling this token shuts the worker down immediately, even if steps are lost.
    pub immediate: CancellationToken,
}

/// The state of a worker that is waiting for its ranks to leave.
#[derive(Debug)]
pub(crate) struct GracefulShutdown {
    progress: WriteProgress,
    needs_coordinator: bool,
    /// The last time the worker was connected to a coordinator.
    last_connected: Instant,
    /// Processes assigned to the worker during shutdown. They are never started. Their exits are
    /// reported only when the worker exits, because an immediate report would make the coordinator
    /// assign them again.
    pub(crate) unstarted: Vec<v1::RankKey>,
}

impl GracefulShutdown {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            progress: WriteProgress::new(std::process::id(), now),
            needs_coordinator: std::env::var_os(FIRST_NODE_ENV_VAR).is_none(),
            last_connected: now,
            unstarted: Vec::new(),
        }
    }

    /// Whether the time limit for the ranks to leave has passed.
    pub(crate) fn has_timed_out(&mut self, is_connected: bool, now: Instant) -> bool {
        if is_connected {
            self.last_connected = now;
        }
        self.progress.stalled_for(now) > SHUTDOWN_TIMEOUT
            || self.needs_coordinator
                && now.duration_since(self.last_connected) > DISCONNECTED_SHUTDOWN_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shutdown_timeout_is_long_with_a_coordinator_and_short_without() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut shutdown = GracefulShutdown::new(start);
        // The children of other tests must not count.
        shutdown.progress = WriteProgress::new(0, start);
        assert!(!shutdown.has_timed_out(true, after(500)));
        assert!(!shutdown.has_timed_out(false, after(504)));
        assert!(shutdown.has_timed_out(false, after(506)));
        shutdown.needs_coordinator = false;
        assert!(!shutdown.has_timed_out(false, after(507)));
        assert!(shutdown.has_timed_out(true, after(601)));
    }
}
