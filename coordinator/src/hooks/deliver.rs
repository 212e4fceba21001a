//! Delivers messages to one hook in order, retrying each until it succeeds.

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

/// Timeout for one delivery attempt.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Time to wait for the remaining stderr of a failed hook, and the maximum number of stderr bytes
/// kept.
const STDERR_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_STDERR_BYTES: usize = 64 << 10;

/// Bounds of the exponential backoff between delivery attempts.
const MIN_WAIT: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(60);

/// Maximum number of messages queued for one hook. On overflow, the oldest is dropped.
const MAX_WAITING: usize = 1000;

type Waiting = Mutex<VecDeque<Message>>;

fn lock(waiting: &Waiting) -> MutexGuard<'_, VecDeque<Message>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The undelivered messages of one hook. Dropping the queue stops delivery.
#[derive(Debug)]
pub(super) struct Queue {
    hook: Hook,
    waiting: Arc<(Waiting, Notify)>,
    delivery_task: AbortHandle,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.delivery_task.abort();
    }
}

impl Queue {
    pub(super) fn start(hook: Hook) -> Self {
        let waiting = Arc::<(Waiting, Notify)>::default();
        let delivery_task = tokio::spawn(deliver_all(hook.clone(), Arc::clone(&waiting)));
        Self {
            hook,
            waiting,
            delivery_task: delivery_task.abort_handle(),
        }
    }

    pub(super) fn push(&self, message: &Message) {
        if !self.hook.wants(message) {
            return;
        }
        let mut waiting = lock(&self.waiting.0);
        if waiting.len() == MAX_WAITING {
            waiting.pop_front();
        }
        waiting.push_back(message.clone());
        self.waiting.1.notify_one();
    }

    /// Returns the timestamp of the oldest undelivered message.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        let waiting = lock(&self.waiting.0);
        waiting.iter().map(|message| message.time_ms).min()
    }
}

async fn deliver_all(hook: Hook, waiting: Arc<(Waiting, Notify)>) {
    let mut wait = MIN_WAIT;
    loop {
        let next = lock(&waiting.0).front().cloned();
        let Some(message) = next else {
            waiting.1.notified().await;
            continue;
        };
        match deliver_once(&hook.target, &message.json).await {
            Ok(()) => {
                wait = MIN_WAIT;
                let mut waiting = lock(&waiting.0);
                // The message may have been evicted by newer ones during delivery.
                if waiting.front() == Some(&message) {
                    waiting.pop_front();
                }
            }
            Err(why) => {
                let (hook, seconds) = (hook.label(), wait.as_secs());
                tracing::warn!("hook {hook} failed, retrying in {seconds} s: {why}");
                tokio::time::sleep(wait).await;
                wait = (wait * 2).min(MAX_WAIT);
            }
        }
    }
}

/// The process group of a running hook, which is killed on drop.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // The processes may have exited already.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Makes one delivery attempt. The error describes why it failed.
pub(super) async fn deliver_once(target: &str, message: &Value) -> Result<(), String> {
    let is_address = target.starts_with("http://") || target.starts_with("https://");
    let mut command = if is_address {
        // curl picks up the machine's certificate and proxy settings.
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--show-error", "--max-time", "30"]);
        // Treat a redirect as a failure, because the message was not delivered.
        curl.args(["--location", "--max-redirs", "0"]);
        curl.args([
            "--header",
            "Content-Type: application/json",
            "--data-binary",
            "@-",
            "--",
            target,
        ]);
        curl
    } else {
        let mut shell = Command::new("sh");
        shell.args(["-c", target]);
        shell
    };
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0);
    let mut child = command.spawn().map_err(|error| match is_address {
        true => format!("cannot start curl: {error}"),
        false => error.to_string(),
    })?;
    let leader = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let mut group = Group(leader);
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let stderr_bytes = Arc::<Mutex<Vec<u8>>>::default();
    let captured = Arc::clone(&stderr_bytes);
    // A background process started by the hook may keep stderr open for a long time.
    let stderr_reader = tokio::spawn(async move {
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
            let _ = stdin.write_all(format!("{message}\n").as_bytes()).await;
        }
        child.wait().await
    };
    let ended = tokio::time::timeout(TIMEOUT, run).await;
    let ended = ended.map_err(|_| format!("timed out after {} s", TIMEOUT.as_secs()))?;
    // Let any background processes started by the hook keep running.
    group.0 = None;
    let status = ended.map_err(|error| error.to_string())?;
    if status.success() {
        stderr_reader.abort();
        return Ok(());
    }
    let _ = tokio::time::timeout(STDERR_TIMEOUT, stderr_reader).await;
    let stderr_bytes = stderr_bytes.lock().unwrap_or_else(PoisonError::into_inner);
    let stderr_bytes = String::from_utf8_lossy(&stderr_bytes);
    let last = stderr_bytes
        .lines()
        .rev()
        .find(|line| !line.trim().is_empty());
    let last = last.map(|line| format!(": {}", line.trim()));
    Err(format!("{status}{}", last.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::super::When;
    use super::*;

    #[tokio::test]
    async fn message_is_retried_until_delivered_before_the_next_is_sent() {
        let folder = tempfile::tempdir().unwrap();
        let (taken, tried) = (folder.path().join("taken"), folder.path().join("tried"));
        // This hook fails on the first attempt.
        let target = format!(
            "job-ended=test -e {tried} || {{ touch {tried}; echo 'not yet' >&2; exit 1; }}; cat >> {taken}",
            tried = tried.display(),
            taken = taken.display()
        );
        let queue = Queue::start(target.parse().unwrap());
        for (time_ms, about) in [(1, "a"), (2, "b")] {
            queue.push(&Message::new(When::JobEnded, time_ms, about, ""));
            queue.push(&Message::new(When::Disk, time_ms, "unwanted", ""));
        }
        assert_eq!(queue.oldest_ms(), Some(1));
        while queue.oldest_ms().is_some() {
            tokio::task::yield_now().await;
        }
        let taken = std::fs::read_to_string(taken).unwrap();
        let about = taken.lines().map(|line| {
            let message: Value = serde_json::from_str(line).unwrap();
            message["about"].as_str().unwrap().to_owned()
        });
        assert_eq!(about.collect::<Vec<_>>(), ["a", "b"]);
    }

    #[tokio::test]
    async fn failed_hook_reports_the_reason() {
        let why = deliver_once("echo broken >&2; exit 3", &Value::Null)
            .await
            .unwrap_err();
        assert_eq!(why, "exit status: 3: broken");
        // Leaving a background process running is not a failure.
        assert_eq!(deliver_once("sleep 5 &", &Value::Null).await, Ok(()));
    }
}
