//! Follows a running script to its end, and decides whether that end is a success, a failure or the
//! effect of a stop.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use muster_cluster::device::GpuError;
use muster_program::failure::{describe, gpu_error, log_since};
use muster_program::keeper::ExitReason;
use muster_program::log_files::RankLogs;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_rank_engine::control::ProgramEvent;
use muster_rank_engine::machine::Cause;

use super::monitor::Milestones;
use super::shutdown::Shutdown;
use super::{ProgramRunner, keeper_lost};

/// The time after which a script counts as started, even if it has not used the world's store.
const START_DURATION: Duration = Duration::from_secs(30);

/// The reason why a script's work in a world is over.
enum End {
    Exited(io::Result<ExitReason>),
    /// The script is still running, but the job ends with rank 0.
    FirstRankDone,
}

impl ProgramRunner<'_> {
    /// Waits until the job ends, or returns [`RankError::Closed`] if another world will follow.
    /// `log_start` is the length of the log before the script's output.
    pub(super) fn supervise(
        &mut self,
        assignment: &v1::Assignment,
        milestones: &Milestones,
        log_start: u64,
    ) -> Result<(), RankError> {
        let start = Instant::now();
        let mut is_running = true;
        loop {
            let exit_slot = Arc::clone(&self.exit_slot);
            let take_end = || {
                let is_over = is_running && milestones.is_first_rank_done.load(Ordering::SeqCst);
                (exit_slot.take().map(End::Exited)).or(is_over.then_some(End::FirstRankDone))
            };
            let event = self
                .shared
                .wait_for(|control| control.next_program_event(is_running, take_end));
            match event {
                Ok(ProgramEvent::ExitOrdered) => return Ok(()),
                Ok(ProgramEvent::Exited(End::Exited(exit_reason))) => {
                    is_running = false;
                    let exit_reason = exit_reason.map_err(|error| keeper_lost(&error))?;
                    self.on_exit(&exit_reason, assignment, milestones, start, log_start)?;
                }
                Ok(ProgramEvent::Exited(End::FirstRankDone)) => {
                    self.terminate(Shutdown::WorldLost, assignment)?;
                    self.report_done(false);
                    is_running = false;
                }
                Ok(ProgramEvent::Paused(reason)) => {
                    self.num_failures = self.num_failures.map(|count| count.saturating_sub(1));
                    if std::mem::take(&mut is_running) {
                        self.terminate(Shutdown::Restart, assignment)?;
                    }
                    let cause = Cause {
                        reason,
                        paused: true,
                        ..Cause::default()
                    };
                    self.close(assignment.generation, cause);
                }
                Ok(ProgramEvent::Stopped(why)) => {
                    self.terminate(Shutdown::Stop(why), assignment)?;
                    self.report_done(true);
                    is_running = false;
                }
                Ok(ProgramEvent::Leaving) => {
                    self.terminate(Shutdown::WorldLost, assignment)?;
                    is_running = false;
                }
                Err(rank_error) => {
                    if is_running {
                        self.terminate(Shutdown::WorldLost, assignment)?;
                    }
                    return Err(rank_error);
                }
            }
        }
    }

    /// Reports the exit of a script that has started at `start`, and that this rank has not ended.
    fn on_exit(
        &mut self,
        exit_reason: &ExitReason,
        assignment: &v1::Assignment,
        milestones: &Milestones,
        start: Instant,
        log_start: u64,
    ) -> Result<(), RankError> {
        let is_early = start.elapsed() < START_DURATION;
        self.error_folder = None;
        let redirected_stderr = self.logs.take().and_then(RankLogs::finish);
        let is_stopped = self.exited_for_stop();
        // This ends the process if its worker is shutting down.
        self.set_running(false);
        let is_first = assignment.rank == 0;
        let ends_with_first_rank = self.program_spec.ends_with_first_rank;
        if is_stopped || *exit_reason == ExitReason::Code(0) {
            self.report_done(is_stopped);
            if is_first && ends_with_first_rank && !is_stopped {
                milestones.is_first_rank_done.store(true, Ordering::SeqCst);
            }
            return Ok(());
        }
        let log = redirected_stderr.or_else(|| log_since(log_start).ok());
        let log = log.unwrap_or_default();
        let reason = describe(exit_reason, &log);
        let is_repeatable = match gpu_error(exit_reason, &log) {
            Some((GpuError::Hardware, line)) if assignment.cuda.is_some() => {
                return Err(RankError::GpuFault(line));
            }
            Some((GpuError::Hardware | GpuError::Ambiguous, _)) => false,
            Some((GpuError::OutOfMemory, _)) | None => true,
        };
        if let ExitReason::NotStarted(_) = exit_reason {
            return Err(RankError::HostUnusable(reason));
        }
        if !is_first
            && ends_with_first_rank
            && let Some(is_stopped) = self.wait_for_first_rank(milestones)
        {
            self.report_done(is_stopped);
            return Ok(());
        }
        let cause = Cause {
            reason,
            program_exit_code: exit_reason.exit_code(),
            failed_at_start: matches!(exit_reason, ExitReason::Code(_))
                && is_repeatable
                && is_early
                && assignment.recovery.is_none()
                && !milestones.has_rendezvous_started.load(Ordering::SeqCst),
            ..Cause::default()
        };
        self.close(assignment.generation, cause);
        Ok(())
    }

    /// Gives rank 0 the time to exit, because its shutdown may be what has ended this rank's script.
    /// Returns whether the job was stopped meanwhile, or `None` if the script's failure stands.
    fn wait_for_first_rank(&self, milestones: &Milestones) -> Option<bool> {
        let deadline = self.shared.now() + self.program_spec.shutdown_timeout;
        let is_done = || milestones.is_first_rank_done.load(Ordering::SeqCst);
        let outcome = self.shared.wait_until(Some(deadline), |control| {
            if control.check().is_err() {
                return Some(None);
            }
            (is_done() || control.is_stopped()).then(|| Some(!is_done()))
        });
        outcome.flatten()
    }

    /// Reports that this rank's work is done. There is no checkpoint to wait for.
    fn report_done(&self, stopped: bool) {
        if !stopped {
            super::completed::record(&self.trace);
        }
        let done = v1::Done {
            stopped,
            ..v1::Done::default()
        };
        self.shared.update(|control| {
            control.machine().on_committed(done.step);
            control.machine().on_done(done);
        });
    }

    fn close(&self, generation: u64, cause: Cause) {
        self.shared
            .update(|control| control.machine().close(generation, cause));
    }
}
