//! Output of a job that does not pass through its log: reports and stack dumps. The job's secrets
//! are masked in both.

use muster_proto::v1;
use muster_worker_core::agent::{Input, process_key};
use v1::rank_report::Report;

use super::EventLoop;
use crate::log_forwarder::send_lines;
use crate::stacks;

impl EventLoop {
    /// Passes a rank's report to the agent. Its text may quote the program.
    pub(super) fn on_report(&mut self, mut report: v1::RankReport) {
        let key = report.key.as_ref().map(process_key);
        // The rank knows only that its program was killed, so the cause must be reported first.
        if key
            .as_ref()
            .is_some_and(|key| self.check_memory_limit(key).is_some())
        {
            return;
        }
        if let Some(Report::HostUnusable(unusable)) = &mut report.report {
            unusable.is_disk_full &= self.launch.waits_for_disk_space();
        }
        let process = key.and_then(|key| self.processes.get(&key));
        let text = match &mut report.report {
            Some(Report::Closed(closed)) => Some(&mut closed.reason),
            Some(Report::Failed(failed)) => Some(&mut failed.message),
            Some(Report::HostUnusable(unusable)) => Some(&mut unusable.reason),
            Some(Report::Exiting(exiting)) => Some(&mut exiting.reason),
            Some(Report::CheckpointWriteFailed(failed)) => Some(&mut failed.reason),
            Some(Report::CheckpointDamaged(damaged)) => Some(&mut damaged.reason),
            Some(Report::Busy(busy)) => Some(&mut busy.activity),
            Some(Report::ScriptHang(hang)) => Some(&mut hang.reason),
            Some(Report::Done(done)) => Some(&mut done.early_end),
            _ => None,
        };
        if let Some((process, text)) = process.zip(text) {
            *text = process.masker.mask(text);
        }
        self.handle_input(Input::FromRank(report));
    }

    /// Writes stack dumps of a job's local processes to the job's log.
    pub(super) fn send_stacks(&self, job: &str) {
        let Some(sender) = self.log_sender.borrow().clone() else {
            return;
        };
        for process in self.processes.values() {
            let key = process.key.borrow().clone();
            let pid = process.pid;
            if let Some(pid) = pid.filter(|_| key.job == job) {
                let sender = sender.clone();
                let masker = process.masker.clone();
                crate::task::spawn(async move {
                    let lines = stacks::dump(pid).await;
                    let lines = lines.iter().map(|line| masker.mask(line)).collect();
                    send_lines(&sender, &key, lines).await;
                });
            }
        }
    }
}
