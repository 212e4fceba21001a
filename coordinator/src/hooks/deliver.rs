//! Brings messages to one hook, in their order, until it takes each.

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

/// How long a hook may take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long the last line of one that failed may take to come, and how much of its lines is kept.
const LAST_WORDS: Duration = Duration::from_millis(200);
const MAX_WORDS: usize = 64 << 10;

/// The pause before a message is told again doubles from the first to the second value.
const MIN_WAIT: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The most messages that wait for one hook; the oldest go.
const MAX_WAITING: usize = 1000;

type Waiting = Mutex<VecDeque<Message>>;

fn lock(waiting: &Waiting) -> MutexGuard<'_, VecDeque<Message>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The messages that one hook has not taken yet; dropped, they are told no more.
#[derive(Debug)]
pub(super) struct Queue {
    hook: Hook,
    waiting: Arc<(Waiting, Notify)>,
    tells: AbortHandle,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.tells.abort();
    }
}

impl Queue {
    pub(super) fn start(hook: Hook) -> Self {
        let waiting = Arc::<(Waiting, Notify)>::default();
        let tells = tokio::spawn(tell_all(hook.clone(), Arc::clone(&waiting)));
        Self {
            hook,
            waiting,
            tells: tells.abort_handle(),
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

    /// The time of the oldest message that waits.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        let waiting = lock(&self.waiting.0);
        waiting.iter().map(|message| message.time_ms).min()
    }
}

async fn tell_all(hook: Hook, waiting: Arc<(Waiting, Notify)>) {
    let mut wait = MIN_WAIT;
    loop {
        let next = lock(&waiting.0).front().cloned();
        let Some(message) = next else {
            waiting.1.notified().await;
            continue;
        };
        match tell(&hook.what, &message.json).await {
            Ok(()) => {
                wait = MIN_WAIT;
                let mut waiting = lock(&waiting.0);
                // It may have gone for those that came meanwhile.
                if waiting.front() == Some(&message) {
                    waiting.pop_front();
                }
            }
            Err(why) => {
                let (hook, seconds) = (hook.label(), wait.as_secs());
                tracing::warn!("the hook {hook} is told again in {seconds} s: {why}");
                tokio::time::sleep(wait).await;
                wait = (wait * 2).min(MAX_WAIT);
            }
        }
    }
}

/// The processes of a hook that did not end: they end when this is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // They may have ended by themselves.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Tells a hook once; an error says why it did not take the message.
pub(super) async fn tell(what: &str, message: &Value) -> Result<(), String> {
    let is_address = what.starts_with("http://") || what.starts_with("https://");
    let mut command = if is_address {
        // It knows certificates and proxies as the rest of the machine does.
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--show-error", "--max-time", "30"]);
        // Elsewhere nobody takes the message.
        curl.args(["--location", "--max-redirs", "0"]);
        curl.args([
            "--header",
            "Content-Type: application/json",
            "--data-binary",
            "@-",
            "--",
            what,
        ]);
        curl
    } else {
        let mut shell = Command::new("sh");
        shell.args(["-c", what]);
        shell
    };
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0);
    let mut child = command.spawn().map_err(|error| match is_address {
        true => format!("curl cannot be started: {error}"),
        false => error.to_string(),
    })?;
    let leader = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let mut group = Group(leader);
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let words = Arc::<Mutex<Vec<u8>>>::default();
    let told = Arc::clone(&words);
    // What a hook leaves behind may hold this open for long.
    let listening = tokio::spawn(async move {
        let Some(mut stderr) = stderr else { return };
        let mut bytes = [0; 4096];
        while let Ok(read @ 1..) = stderr.read(&mut bytes).await {
            let mut told = told.lock().unwrap_or_else(PoisonError::into_inner);
            let room = MAX_WORDS.saturating_sub(told.len());
            told.extend(&bytes[..read.min(room)]);
        }
    });
    let run = async {
        if let Some(mut stdin) = stdin {
            // A command need not read it.
            let _ = stdin.write_all(format!("{message}\n").as_bytes()).await;
        }
        child.wait().await
    };
    let ended = tokio::time::timeout(TIMEOUT, run).await;
    let ended = ended.map_err(|_| format!("it took more than {} s", TIMEOUT.as_secs()))?;
    // What it started in the background goes on.
    group.0 = None;
    let status = ended.map_err(|error| error.to_string())?;
    if status.success() {
        listening.abort();
        return Ok(());
    }
    let _ = tokio::time::timeout(LAST_WORDS, listening).await;
    let words = words.lock().unwrap_or_else(PoisonError::into_inner);
    let words = String::from_utf8_lossy(&words);
    let last = words.lines().rev().find(|line| !line.trim().is_empty());
    let last = last.map(|line| format!(": {}", line.trim()));
    Err(format!("{status}{}", last.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::super::When;
    use super::*;

    #[tokio::test]
    async fn a_message_is_told_until_it_is_taken_and_then_the_next() {
        let folder = tempfile::tempdir().unwrap();
        let (taken, tried) = (folder.path().join("taken"), folder.path().join("tried"));
        // Fails at the first try.
        let what = format!(
            "job-ended=test -e {tried} || {{ touch {tried}; echo 'not yet' >&2; exit 1; }}; cat >> {taken}",
            tried = tried.display(),
            taken = taken.display()
        );
        let queue = Queue::start(what.parse().unwrap());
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
    async fn a_hook_that_fails_says_why() {
        let why = tell("echo broken >&2; exit 3", &Value::Null)
            .await
            .unwrap_err();
        assert_eq!(why, "exit status: 3: broken");
        // What it leaves in the background is no failure.
        assert_eq!(tell("sleep 5 &", &Value::Null).await, Ok(()));
    }
}
