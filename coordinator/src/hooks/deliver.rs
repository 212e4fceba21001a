//! Delivers messages to one hook in order, retrying each until it succeeds or is rejected.

mod webhook;

use std::collections::VecDeque;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::hook::{Hook, Message};

/// Timeout for one run of a command.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Time to wait for the remaining stderr of a failed hook, and the maximum number of stderr bytes
/// kept.
const STDERR_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_STDERR_BYTES: usize = 64 << 10;

/// Bounds of the exponential backoff between delivery attempts.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Maximum number of messages queued for one hook. On overflow, the oldest is dropped.
const MAX_QUEUED_MESSAGES: usize = 1000;

/// The reason that a delivery attempt failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DeliveryError {
    /// A later attempt may succeed.
    #[error("{0}")]
    Temporary(String),
    /// The server refuses this request, so a retry would only block later messages.
    #[error("the server rejected the message with HTTP status {0}; check the URL and its token")]
    Rejected(u16),
}

type PendingMessages = Mutex<VecDeque<Message>>;

fn lock(pending: &PendingMessages) -> MutexGuard<'_, VecDeque<Message>> {
    pending.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The undelivered messages of one hook. Dropping the queue stops delivery.
#[derive(Debug)]
pub(super) struct Queue {
    hook: Hook,
    pending: Arc<(PendingMessages, Notify)>,
    delivery_task: AbortHandle,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.delivery_task.abort();
    }
}

impl Queue {
    pub(super) fn start(hook: Hook) -> Self {
        let pending = Arc::<(PendingMessages, Notify)>::default();
        let delivery_task = crate::task::spawn(deliver_all(hook.clone(), Arc::clone(&pending)));
        Self {
            hook,
            pending,
            delivery_task: delivery_task.abort_handle(),
        }
    }

    pub(super) fn push(&self, message: &Message) {
        if !self.hook.is_subscribed_to(message) {
            return;
        }
        let mut pending = lock(&self.pending.0);
        // A new leader may find an event in the files and also receive it live.
        if pending.contains(message) {
            return;
        }
        if pending.len() == MAX_QUEUED_MESSAGES
            && let Some(oldest) = pending.pop_front()
        {
            let reason = format!("{MAX_QUEUED_MESSAGES} newer messages are waiting");
            report_dropped(&self.hook, &oldest, &reason);
        }
        pending.push_back(message.clone());
        self.pending.1.notify_one();
    }

    /// Returns the timestamp of the oldest undelivered message.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        let pending = lock(&self.pending.0);
        pending.iter().map(|message| message.time_ms).min()
    }
}

fn report_dropped(hook: &Hook, message: &Message, reason: &str) {
    let hook = hook.label();
    let text = &message.json["text"];
    tracing::error!("hook {hook} dropped the message {text}: {reason}");
}

async fn deliver_all(hook: Hook, pending: Arc<(PendingMessages, Notify)>) {
    let mut backoff = MIN_BACKOFF;
    loop {
        let next = lock(&pending.0).front().cloned();
        let Some(message) = next else {
            pending.1.notified().await;
            continue;
        };
        match deliver_once(&hook.target, &message.json).await {
            Ok(()) => {}
            Err(error @ DeliveryError::Rejected(_)) => {
                report_dropped(&hook, &message, &error.to_string());
            }
            Err(DeliveryError::Temporary(reason)) => {
                let hook = hook.label();
                let seconds = backoff.as_secs();
                tracing::warn!("hook {hook} failed, retrying in {seconds} s: {reason}");
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
                continue;
            }
        }
        backoff = MIN_BACKOFF;
        let mut pending = lock(&pending.0);
        // The message may have been evicted by newer ones during delivery.
        if pending.front() == Some(&message) {
            pending.pop_front();
        }
    }
}

/// The process group of a running hook, which is killed on drop.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // The processes may have exited already.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Makes one delivery attempt.
pub(super) async fn deliver_once(target: &str, message: &Value) -> Result<(), DeliveryError> {
    let line = format!("{message}\n");
    if !target.starts_with("http://") && !target.starts_with("https://") {
        return run_command(target, &line).await;
    }
    let status = webhook::post(target, line).await;
    match status.map_err(DeliveryError::Temporary)?.as_u16() {
        200..300 => Ok(()),
        code @ 300..400 => Err(DeliveryError::Temporary(format!(
            "the server redirects with HTTP status {code}; use the final URL"
        ))),
        // 408 (request timeout) and 429 (rate limit) ask the client to try again.
        code @ 400..500 if !matches!(code, 408 | 429) => Err(DeliveryError::Rejected(code)),
        code => Err(DeliveryError::Temporary(format!(
            "the server answered with HTTP status {code}"
        ))),
    }
}

/// Runs a shell command with `input` on its stdin.
async fn run_command(script: &str, input: &str) -> Result<(), DeliveryError> {
    let mut child = Command::new("sh")
        .args(["-c", script])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| DeliveryError::Temporary(error.to_string()))?;
    let leader = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let mut group = ProcessGroupGuard(leader);
    let stdin = child.stdin.take();
    let stderr = child.stderr.take();
    let stderr_bytes = Arc::<Mutex<Vec<u8>>>::default();
    let captured = Arc::clone(&stderr_bytes);
    // A background process started by the hook may keep stderr open for a long time.
    let stderr_reader = crate::task::spawn(async move {
        let Some(mut stderr) = stderr else { return };
        let mut bytes = [0; 4096];
        while let Ok(read @ 1..) = stderr.read(&mut bytes).await {
            let mut captured = captured.lock().unwrap_or_else(PoisonError::into_inner);
            let capacity = MAX_STDERR_BYTES.saturating_sub(captured.len());
            captured.extend(&bytes[..read.min(capacity)]);
        }
    });
    let run = async {
        if let Some(mut stdin) = stdin {
            // The command is not required to read its stdin.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait().await
    };
    let result = tokio::time::timeout(DELIVERY_TIMEOUT, run).await;
    let result = result.map_err(|_| {
        DeliveryError::Temporary(format!("timed out after {} s", DELIVERY_TIMEOUT.as_secs()))
    })?;
    // Let any background processes started by the hook keep running.
    group.0 = None;
    let status = result.map_err(|error| DeliveryError::Temporary(error.to_string()))?;
    if status.success() {
        stderr_reader.abort();
        return Ok(());
    }
    let _ = tokio::time::timeout(STDERR_TIMEOUT, stderr_reader).await;
    let stderr_bytes = stderr_bytes.lock().unwrap_or_else(PoisonError::into_inner);
    let stderr_bytes = String::from_utf8_lossy(&stderr_bytes);
    let last_line = stderr_bytes
        .lines()
        .rev()
        .find(|line| !line.trim().is_empty());
    let last_line = last_line.map(|line| format!(": {}", line.trim()));
    Err(DeliveryError::Temporary(format!(
        "{status}{}",
        last_line.unwrap_or_default()
    )))
}

#[cfg(test)]
mod tests {
    use super::super::Trigger;
    use super::*;

    #[tokio::test]
    async fn message_is_retried_until_delivered_before_the_next_is_sent() {
        let folder = tempfile::tempdir().unwrap();
        let delivered = folder.path().join("delivered");
        let attempt_marker = folder.path().join("attempted");
        // This hook fails on the first attempt.
        let target = format!(
            "job-ended=test -e {attempt_marker} || {{ touch {attempt_marker}; echo 'not yet' >&2; exit 1; }}; cat >> {delivered}",
            attempt_marker = attempt_marker.display(),
            delivered = delivered.display()
        );
        let queue = Queue::start(target.parse().unwrap());
        for (time_ms, subject) in [(1, "a"), (2, "b")] {
            queue.push(&Message::new(Trigger::JobEnded, time_ms, subject, ""));
            queue.push(&Message::new(Trigger::Disk, time_ms, "unwanted", ""));
        }
        assert_eq!(queue.oldest_ms(), Some(1));
        while queue.oldest_ms().is_some() {
            tokio::task::yield_now().await;
        }
        let delivered = std::fs::read_to_string(delivered).unwrap();
        let subjects = delivered.lines().map(|line| {
            let message: Value = serde_json::from_str(line).unwrap();
            message["about"].as_str().unwrap().to_owned()
        });
        assert_eq!(subjects.collect::<Vec<_>>(), ["a", "b"]);
    }

    #[tokio::test]
    async fn failed_hook_reports_the_reason() {
        let reason = deliver_once("echo broken >&2; exit 3", &Value::Null)
            .await
            .unwrap_err();
        assert_eq!(reason.to_string(), "exit status: 3: broken");
        // Leaving a background process running is not a failure.
        assert_eq!(deliver_once("sleep 5 &", &Value::Null).await, Ok(()));
    }
}
