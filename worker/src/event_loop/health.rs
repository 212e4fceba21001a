//! Decides when the health check runs, and reports its state to the leader. The leader places no
//! process here at start, after a failure or after a failed check, until a check passes. Running
//! ranks are not affected.

use std::time::{Duration, Instant};

use muster_proto::v1;
use muster_worker_core::agent::process_key;
use v1::rank_report::Report;

use super::{EventLoop, FromCoordinator, ToCoordinator};
use crate::health_check::HealthCheck;
use crate::task_event::TaskEvent;

/// The longest time between the checks of an unhealthy worker.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The state of a worker's health check.
#[derive(Debug)]
pub(super) struct Health {
    check: HealthCheck,
    /// Whether a check must start. One that began before a failure does not count for it.
    is_due: bool,
    is_running: bool,
    /// Whether new processes wait for the result. They do not wait for a periodic check, because a
    /// large job might never find all of its workers between checks.
    is_awaited: bool,
    checked_at: Instant,
    /// The reason why the last check failed; empty if it passed.
    failure: String,
}

impl Health {
    fn new(check: HealthCheck, now: Instant) -> Self {
        Self {
            check,
            is_due: true,
            is_running: false,
            is_awaited: false,
            checked_at: now,
            failure: String::new(),
        }
    }

    pub(super) fn report(&self) -> v1::WorkerHealth {
        v1::WorkerHealth {
            is_checking: self.is_due || self.is_awaited,
            failure: self.failure.clone(),
        }
    }

    /// Returns whether a check starts now.
    fn start(&mut self, is_idle: bool, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.checked_at);
        let is_outdated = if self.failure.is_empty() {
            is_idle && elapsed >= self.check.interval
        } else {
            elapsed >= self.check.interval.min(MAX_RETRY_INTERVAL)
        };
        let starts = !self.is_running && (self.is_due || is_outdated);
        if starts {
            self.is_awaited = self.is_due;
            self.is_due = false;
            self.is_running = true;
        }
        starts
    }

    fn finish(&mut self, result: Result<(), String>, now: Instant) {
        self.is_running = false;
        self.is_awaited = false;
        self.checked_at = now;
        self.failure = result.err().unwrap_or_default();
    }
}

impl EventLoop {
    pub(crate) fn set_health_check(&mut self, check: Option<HealthCheck>) {
        self.health = check.map(|check| Health::new(check, Instant::now()));
    }

    /// Starts a check if it is time for one.
    pub(super) fn poll_health(&mut self) {
        if let Some(health) = &mut self.health
            && health.start(self.processes.is_empty(), Instant::now())
        {
            let check = health.check.clone();
            let events = self.events.clone();
            crate::task::spawn(async move {
                let result = check.run().await;
                // Sending fails only if the event loop has stopped.
                let _ = events.send(TaskEvent::HealthChecked(result));
            });
        }
    }

    pub(super) fn on_health_checked(&mut self, result: Result<(), String>) {
        let Some(health) = &mut self.health else {
            return;
        };
        match &result {
            Err(reason) if *reason != health.failure => {
                tracing::error!("the health check failed, so no new ranks start here: {reason}");
            }
            Ok(()) if !health.failure.is_empty() => tracing::info!("the health check passes again"),
            _ => {}
        }
        health.finish(result, Instant::now());
        self.report_health();
    }

    /// Sees each event first. The leader therefore learns of a check before it learns of the
    /// failure that frees a device.
    pub(super) fn observe_for_health(&mut self, event: &TaskEvent) {
        let is_failure = self.is_failure(event);
        let Some(health) = &mut self.health else {
            return;
        };
        if is_failure {
            health.is_due = true;
            self.report_health();
            self.poll_health();
        }
    }

    /// Whether an event is a failure on this machine, rather than the effect of one elsewhere.
    fn is_failure(&self, event: &TaskEvent) -> bool {
        match event {
            TaskEvent::GpuFault { index, .. } => !self.registration.gpu_faults.contains_key(index),
            TaskEvent::FromCoordinator(FromCoordinator::End(end)) => end.is_awaited,
            TaskEvent::FromRank(report) => match &report.report {
                Some(Report::Failed(_) | Report::HostUnusable(_) | Report::Exiting(_)) => true,
                Some(Report::Closed(closed)) => closed.program_exit_code != 0,
                _ => false,
            },
            TaskEvent::Exited(exited) => {
                let key = exited.key.as_ref().map(process_key);
                let process = key.and_then(|key| self.processes.get(&key));
                process.is_some_and(|process| {
                    let has_failed =
                        exited.signal != 0 || exited.exit_code != 0 || process.pid.is_none();
                    has_failed && !process.kill.is_cancelled()
                })
            }
            _ => false,
        }
    }

    fn report_health(&self) {
        // Without a stream, the next hello has the state.
        if let (Some(control), Some(health)) = (&self.control, &self.health) {
            let _ = control.send(ToCoordinator::Health(health.report()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_runs_at_start_while_idle_after_a_failure_and_until_it_passes() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let check = HealthCheck {
            command: String::new(),
            interval: Duration::from_secs(300),
            timeout: Duration::MAX,
        };
        let mut health = Health::new(check, start);
        let idle = true;
        let busy = false;
        assert!(health.report().is_checking && health.start(busy, at(0)));
        health.finish(Ok(()), at(0));
        assert_eq!(health.report(), v1::WorkerHealth::default());
        assert!(!health.start(idle, at(299)) && !health.start(busy, at(300)));
        assert!(health.start(idle, at(300)) && !health.report().is_checking);

        health.is_due = true;
        assert!(!health.start(idle, at(301)), "checks do not overlap");
        health.finish(Ok(()), at(302));
        assert!(health.report().is_checking && health.start(busy, at(302)));
        health.finish(Err("no mount".to_owned()), at(303));
        assert!(!health.start(idle, at(332)) && health.start(busy, at(333)));
        assert_eq!(health.report().failure, "no mount");
    }
}
