//! Terminates a user's script. As under torchrun, a script with a signal handler receives the
//! signal and has the job's shutdown timeout to exit. A script without one does not delay a
//! restart.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use muster_proto::v1::{self, StopReason};
use muster_rank_engine::RankError;
use rustix::process::Signal;
use v1::rank_report::Report;

use super::{ProgramRunner, keeper_lost};

/// The time that a killed process may take to exit. It is long because the process may be blocked
/// on a disk or a device.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);

/// The grace period of a script that does not handle SIGTERM, when its world has failed.
const UNHANDLED_GRACE: Duration = Duration::from_secs(2);

/// The time to wait for the coordinator's stop directive after all processes were signalled.
const STOP_ORDER_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason for terminating a script.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shutdown {
    /// Another rank has failed or has ended the job, or this rank's worker is shutting down.
    WorldLost,
    /// All scripts restart with a different size or placement.
    Restart,
    /// The user stopped the job.
    Stop(StopReason),
}

impl Shutdown {
    /// Returns the signals to send before SIGKILL, each with its grace period.
    fn signals(
        self,
        timeout: Duration,
        handles: impl Fn(Signal) -> bool,
    ) -> Vec<(Signal, Duration)> {
        let stop_signal = match self {
            Self::WorldLost if !handles(Signal::TERM) => {
                return vec![(Signal::TERM, UNHANDLED_GRACE.min(timeout))];
            }
            Self::WorldLost | Self::Restart | Self::Stop(StopReason::Evicted) => {
                return vec![(Signal::TERM, timeout)];
            }
            Self::Stop(StopReason::Sigint) => Some(Signal::INT),
            // A cancel reaches the same handler as a preemption.
            Self::Stop(StopReason::Sigterm | StopReason::Cancelled) => Some(Signal::TERM),
            Self::Stop(StopReason::Sighup) => Some(Signal::HUP),
            Self::Stop(StopReason::Sigusr1) => Some(Signal::USR1),
            Self::Stop(StopReason::Sigusr2) => Some(Signal::USR2),
            Self::Stop(_) => None,
        };
        match stop_signal.filter(|signal| handles(*signal)) {
            // Python always handles SIGINT, so the script may be waiting for SIGTERM after all.
            Some(Signal::INT) => vec![(Signal::INT, timeout), (Signal::TERM, timeout / 3)],
            Some(signal) => vec![(signal, timeout)],
            // A script may save its state on either signal; Python raises `KeyboardInterrupt` for
            // SIGINT.
            None => vec![(Signal::INT, timeout * 2 / 3), (Signal::TERM, timeout / 3)],
        }
    }
}

impl ProgramRunner<'_> {
    /// Terminates the running script, and kills it if it is still running after its grace periods.
    pub(super) fn terminate(
        &mut self,
        shutdown: Shutdown,
        assignment: &v1::Assignment,
    ) -> Result<(), RankError> {
        let timeout = self.program_spec.shutdown_timeout;
        let mut signals = shutdown.signals(timeout, |signal| self.program.handles(signal));
        signals.push((Signal::KILL, KILL_TIMEOUT));
        let start = Instant::now();
        let report_interval = Duration::from_millis(assignment.detect_ms.div_ceil(4).max(1));
        for (signal, grace) in signals {
            let sent = self.program.signal(signal);
            sent.map_err(|error| keeper_lost(&error))?;
            let deadline = Instant::now() + grace;
            while Instant::now() < deadline {
                let next_report = deadline.min(Instant::now() + report_interval);
                if self.exit_slot.wait(next_report).is_some() {
                    self.logs = None;
                    self.set_running(false);
                    return Ok(());
                }
                // The coordinator would treat a rank without heartbeats as hung, and kill it.
                let busy = Report::Busy(v1::Busy {
                    activity: "has been waiting for its program to exit".to_owned(),
                    duration_ms: u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX),
                    ..v1::Busy::default()
                });
                self.shared
                    .update(|control| control.report_best_effort(busy));
            }
        }
        let message = "its program did not exit after being killed";
        Err(RankError::Fault(message.to_owned()))
    }

    /// Whether a script that has just exited did so because the job or the worker is stopping. A
    /// signal sent to all processes reaches the script before the stop directive reaches the rank,
    /// and the exit is then neither a completion nor a failure.
    pub(super) fn exited_for_stop(&self) -> bool {
        let timeout = if self.was_signaled.swap(false, Ordering::SeqCst) {
            STOP_ORDER_TIMEOUT
        } else {
            Duration::ZERO
        };
        let deadline = Some(self.shared.now() + timeout);
        let is_stopping = self.shared.wait_until(deadline, |control| {
            let is_stopping = control.is_stopped() || control.is_leaving();
            (is_stopping || control.check().is_err()).then_some(is_stopping)
        });
        is_stopping == Some(true)
    }

    pub(super) fn set_running(&self, is_running: bool) {
        self.shared
            .update(|control| control.set_program_running(is_running));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_gets_the_signal_that_it_handles_with_the_full_grace_period() {
        let int = Signal::INT;
        let term = Signal::TERM;
        let usr1 = Signal::USR1;
        let stop = Shutdown::Stop;
        for (shutdown, handled, expected) in [
            (stop(StopReason::Sigterm), term, &[(term, 30)][..]),
            (stop(StopReason::Sigusr1), usr1, &[(usr1, 30)]),
            (stop(StopReason::Sigint), int, &[(int, 30), (term, 10)]),
            (stop(StopReason::Sigterm), int, &[(int, 20), (term, 10)]),
            (stop(StopReason::Sigusr1), term, &[(int, 20), (term, 10)]),
            (stop(StopReason::Cancelled), term, &[(term, 30)]),
            (stop(StopReason::Cancelled), int, &[(int, 20), (term, 10)]),
            (Shutdown::WorldLost, term, &[(term, 30)]),
            (Shutdown::WorldLost, int, &[(term, 2)]),
            (stop(StopReason::Evicted), int, &[(term, 30)]),
            (Shutdown::Restart, int, &[(term, 30)]),
        ] {
            let signals = shutdown.signals(Duration::from_secs(30), |signal| signal == handled);
            let signals = signals
                .iter()
                .map(|(signal, grace)| (*signal, grace.as_secs()));
            assert_eq!(signals.collect::<Vec<_>>(), expected, "{shutdown:?}");
        }
    }
}
