//! Handles the exits of processes, and fails the jobs that exceed their memory limit.

use muster_proto::v1;
use muster_worker_core::agent::{Input, ProcessKey, process_key};
use tokio_util::task::AbortOnDropHandle;
use v1::rank_report::Report;

use super::EventLoop;
use crate::limits::{Subgroup, polling};
use crate::registry::Exit;
use crate::task_event::TaskEvent;

/// A shell's exit code for a program that SIGKILL has ended.
const KILLED_EXIT_CODE: u32 = 137;

impl EventLoop {
    pub(super) fn on_exited(&mut self, mut exited: v1::RankExited) {
        self.attribute_to_gpu(&mut exited);
        let exited_key = exited.key.as_ref().map(process_key);
        if let Some(key) = &exited_key {
            if let Some(reason) = self.check_memory_limit(key) {
                exited.reason = reason;
                // The machine is not at fault.
                exited.permanent_failure_reason.clear();
            }
            if let Some(group) = self.launch.registry.group(key) {
                self.launch.limiter.remove(group);
            }
        }
        if let Some(process) = exited_key.and_then(|key| self.processes.remove(&key)) {
            let key = process.key.borrow();
            let v1::RankKey { job, process, .. } = &*key;
            tracing::info!(
                "process {process} of job {job}, {}, exited: {}",
                describe_role(&key),
                exited.reason
            );
            let exit = Exit {
                signal: Some(exited.signal).filter(|signal| *signal > 0),
                exit_code: Some(exited.exit_code).filter(|code| *code > 0),
                reason: exited.reason.clone(),
                log_tail: exited.log_tail.clone(),
                permanent_failure_reason: exited.permanent_failure_reason.clone(),
                is_disk_full: exited.is_disk_full,
            };
            self.launch
                .registry
                .record_exit(&(key.job.clone(), key.process), exit);
        }
        self.handle_input(Input::Exited(exited));
    }

    /// Starts measuring a process's memory, if it has a limit that no control group enforces.
    pub(super) fn poll_memory(&mut self, key: &ProcessKey) {
        if let Some(group) = self.launch.registry.group(key)
            && let Some(max_bytes) = group.polled_memory_bytes
            && let Some(process) = self.processes.get_mut(key)
            && let Some(pid) = process.pid
        {
            let key = key.clone();
            let events = self.events.clone();
            let task = crate::task::spawn(async move {
                let reason = polling::until_exceeded(pid, max_bytes).await;
                // Sending fails only if the event loop has stopped.
                let _ = events.send(TaskEvent::MemoryExceeded { key, reason });
            });
            process.memory_poller = Some(AbortOnDropHandle::new(task));
        }
    }

    pub(super) fn on_memory_exceeded(&mut self, key: &ProcessKey, reason: String) {
        if let Some(process) = self.processes.get_mut(key) {
            process.memory_failure = Some(reason);
            self.check_memory_limit(key);
        }
    }

    /// Checks every running process. The kernel kills only one process of a group, which the rank
    /// may not notice.
    pub(super) fn check_memory_limits(&mut self) {
        for key in self.processes.keys().cloned().collect::<Vec<_>>() {
            self.check_memory_limit(&key);
        }
    }

    /// If a process has exceeded its job's memory limit, kills it and returns the reason. The job
    /// fails, because it would have the same limit after a restart and on any other machine.
    pub(super) fn check_memory_limit(&mut self, key: &ProcessKey) -> Option<String> {
        let group = self.launch.registry.group(key)?;
        let process = self.processes.get(key)?;
        let polled = process.memory_failure.clone();
        let reason = polled.or_else(|| group.out_of_memory_reason(Subgroup::Job))?;
        if !process.kill.is_cancelled() {
            process.kill.cancel();
            let report = v1::RankReport {
                key: Some(process.key.borrow().clone()),
                report: Some(Report::Failed(v1::Failed {
                    message: reason.clone(),
                    program_exit_code: KILLED_EXIT_CODE,
                    ..v1::Failed::default()
                })),
            };
            self.handle_input(Input::FromRank(report));
        }
        Some(reason)
    }
}

/// Describes a process's role in its job, as a sentence fragment.
fn describe_role(key: &v1::RankKey) -> String {
    match key.generation {
        0 => "a standby".to_owned(),
        generation => format!("rank {} of generation {generation}", key.rank),
    }
}
