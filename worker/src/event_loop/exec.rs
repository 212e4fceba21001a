//! Finds the rank for a command or a forwarded connection, and starts the task that serves it.

use std::time::Duration;

use muster_proto::v1;
use v1::to_worker::Message as FromCoordinator;

use super::EventLoop;
use crate::exec::Target;
use crate::task;
use crate::task_event::TaskEvent;

/// The interval at which a request checks whether its rank's process has started.
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl EventLoop {
    pub(super) fn open_exec(&self, order: v1::OpenExec) {
        let process = self.processes.get(&(order.job.clone(), order.process));
        if process.is_some_and(|process| process.pid.is_none()) {
            let events = self.events.clone();
            task::spawn(async move {
                tokio::time::sleep(START_POLL_INTERVAL).await;
                let _ = events.send(TaskEvent::FromCoordinator(FromCoordinator::OpenExec(order)));
            });
            return;
        }
        let of_job = self.processes.iter().filter(|(key, _)| key.0 == order.job);
        let target = Target {
            pid: process.and_then(|process| process.pid),
            job_pids: of_job.filter_map(|(_, process)| process.pid).collect(),
            launch: self.launch.clone(),
            order,
        };
        let serving = Box::pin(self.exec.clone().serve(target));
        task::spawn(async move {
            if let Err(status) = serving.await {
                tracing::debug!("an exec connection failed: {}", status.message());
            }
        });
    }
}
