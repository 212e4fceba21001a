//! Starts rank processes. Starts are suspended if a system library that affects results is
//! replaced. A new rank would then not match the worker's registered numerics class (its build and
//! hardware kind), and the coordinator would reject the rank.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::{Duration, Instant};

use muster_proto::v1;
use muster_worker_core::agent::{Input, process_key};

use super::{EventLoop, Process};
use crate::account;
use crate::child;
use crate::error::Error;
use crate::isolation::Isolation;
use crate::masking::Masker;
use crate::probe::{ProbeResult, probe};
use crate::secrets::JobInputs;
use crate::task;
use crate::task_event::TaskEvent;

/// Exponential backoff for failed probes of the rank executable. A probe can fail while a system
/// upgrade is in progress or waiting for user input.
#[derive(Debug, Default)]
pub(super) struct ProbeBackoff {
    until: Option<Instant>,
    delay: Duration,
}

impl ProbeBackoff {
    const MIN: Duration = Duration::from_millis(250);
    const MAX: Duration = Duration::from_secs(60);

    fn has_elapsed(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| now >= until)
    }

    fn record_failure(&mut self, now: Instant) {
        self.delay = (self.delay * 2).clamp(Self::MIN, Self::MAX);
        self.until = Some(now + self.delay);
    }
}

impl EventLoop {
    pub(super) fn start_rank(
        &mut self,
        key: v1::RankKey,
        gpu_index: Option<u32>,
        mut job: JobInputs,
    ) {
        if let Some(graceful_shutdown) = &mut self.graceful_shutdown {
            graceful_shutdown.unstarted.push(key);
            return;
        }
        let gpus: Vec<u32> = gpu_index.iter().chain(&job.extra_gpus).copied().collect();
        let token = match self.start_blocked_reason() {
            Some(reason) => {
                self.stop_offering();
                Err(reason)
            }
            None => match gpus.iter().find_map(|index| self.gpu_fault_reason(*index)) {
                Some(reason) => Err(reason),
                None => generate_token()
                    .map_err(|error| format!("failed to start: /dev/urandom: {error}")),
            },
        };
        let token = match token {
            Ok(token) => token,
            Err(reason) => {
                let exited = v1::RankExited {
                    key: Some(key),
                    reason,
                    ..v1::RankExited::default()
                };
                return self.handle_input(Input::Exited(exited));
            }
        };
        let mut process = Process::new(key.clone(), token);
        process.gpus.clone_from(&gpus);
        // The output of a local run goes only to its user.
        if !self.launch.inherits_stdin {
            let has_own_account = matches!(
                self.launch.isolation,
                Isolation::None | Isolation::SingleUser(_)
            );
            let is_inherited = |name: &str| {
                name != "MUSTER_TOKEN" && (has_own_account || account::is_inherited(name))
            };
            let recognized = std::mem::take(&mut job.recognized).with_inherited(is_inherited);
            recognized.add_to(&mut job.secrets);
        }
        process.masker = Masker::new(&job.secrets);
        let supervisor = self.supervisor(&process);
        let trace = self.traces.get(&key.job).copied();
        let run = child::run(
            supervisor,
            process.token.clone(),
            gpus,
            job,
            self.launch.clone(),
        );
        let run = child::with_span(run, key.clone(), trace);
        self.processes.insert(process_key(&key), process);
        task::spawn(run);
    }

    /// Returns the reason no rank can be started right now, or `None` if one can.
    fn start_blocked_reason(&self) -> Option<String> {
        let file = self.launch.libraries.replaced()?.display();
        Some(format!(
            "failed to start: {file} was replaced, so new ranks would not compute \
             bitwise-identical results; this worker will register again once its running \
             ranks have exited"
        ))
    }

    /// Stops offering free devices, so that jobs run elsewhere or wait. A job placed here would
    /// fail on every attempt.
    fn stop_offering(&mut self) {
        let busy_gpus = self.processes.values().flat_map(|process| &process.gpus);
        if self
            .registration
            .restrict_offer(busy_gpus.copied().collect())
        {
            self.reregister();
        }
    }

    /// Probes the numerics class again if a library was replaced and no rank is still running.
    pub(super) fn check_libraries(&mut self) {
        let may_probe = self.processes.is_empty()
            && !self.is_probing
            && self.probe_backoff.has_elapsed(Instant::now());
        if !may_probe {
            return;
        }
        let Some(file) = self.launch.libraries.replaced().map(Path::to_owned) else {
            return;
        };
        tracing::info!(
            "{} was replaced; registering the worker again",
            file.display()
        );
        self.is_probing = true;
        let program = self.launch.program.clone();
        let events = self.events.clone();
        task::spawn(async move {
            let probe_result = Box::new(probe(&program).await);
            // Sending fails only if the event loop has stopped.
            let _ = events.send(TaskEvent::ProbeFinished(probe_result));
        });
    }

    /// Registers again with the new probe result, or backs off if the probe failed.
    pub(super) fn on_probe_finished(&mut self, probe_result: Result<ProbeResult, Error>) {
        self.is_probing = false;
        match probe_result {
            Ok(ProbeResult { class, libraries }) => {
                self.launch.libraries = libraries;
                self.probe_backoff = ProbeBackoff::default();
                self.registration.set_class(class);
                self.reregister();
            }
            Err(error) => {
                self.probe_backoff.record_failure(Instant::now());
                let seconds = self.probe_backoff.delay.as_secs_f32();
                tracing::warn!("{error}; retrying in {seconds} s");
            }
        }
    }

    /// Registers this machine's new address, if there is one and no rank is running.
    pub(super) fn move_to_next_host(&mut self) {
        let Some(host) = self.next_host.filter(|_| self.processes.is_empty()) else {
            return;
        };
        tracing::info!(
            "this machine's address changed to {host} from {}",
            self.launch.host
        );
        self.next_host = None;
        self.launch.host = host;
        self.registration.set_host(host);
        self.reregister();
    }

    /// Closes the streams to the coordinator. The worker then opens new ones, which start with its
    /// current registration.
    pub(super) fn reregister(&mut self) {
        self.control = None;
        self.records = None;
        self.log_sender.send_replace(None);
    }
}

/// Returns a new hex secret that a rank process uses to authenticate to the rank listener.
fn generate_token() -> io::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_backoff_doubles_up_to_the_limit() {
        let mut backoff = ProbeBackoff::default();
        let now = Instant::now();
        assert!(backoff.has_elapsed(now));
        let mut delays = std::iter::repeat_with(|| {
            backoff.record_failure(now);
            assert!(!backoff.has_elapsed(now) && backoff.has_elapsed(now + backoff.delay));
            backoff.delay.as_millis()
        });
        assert_eq!(delays.next(), Some(250));
        assert_eq!(delays.next(), Some(500));
        assert_eq!(delays.nth(20), Some(60_000));
    }
}
