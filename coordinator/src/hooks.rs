//! Hooks: commands and webhooks that are notified when a job ends or the cluster needs attention.
//!
//! The leader sends the notifications. Delivery is at least once: a failed notification is retried
//! until it succeeds, even across a leader change, so a hook may receive duplicates. A notification
//! that a webhook rejects is logged as an error and dropped.

mod conditions;
mod deliver;
mod hook;

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_history::EventFile;
use muster_proto::event::Event;
use muster_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::driver_handle::Handle;
use crate::event_files::{EventFiles, file_path, list_jobs};
use crate::system::{free_bytes, wall_ms};
use conditions::Conditions;
use deliver::{Queue, deliver_once};
use hook::Message;

pub use hook::{Hook, Trigger};

/// Interval between checks of the cluster's health.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The initial number of bytes to read from the end of an event file. A new leader searches this
/// tail for events that the previous leader may not have delivered.
const TAIL_BYTES: u64 = 64 << 10;

/// Assumed upper bound on the delay between a log entry's timestamp and when it is applied.
const APPLIED_WITHIN_MS: u64 = 10_000;

/// Maximum clock skew tolerated between coordinators.
const MAX_CLOCK_SKEW_MS: u64 = 600_000;

/// Timeout for a test notification. It is short because a user is waiting.
const TEST_TIMEOUT: Duration = Duration::from_secs(7);

/// The time up to which all notifications have been delivered, in milliseconds since the Unix
/// epoch. Clones share the same value.
#[derive(Clone, Debug)]
pub(crate) struct DeliveredUntil {
    file: PathBuf,
    until: Arc<AtomicU64>,
}

impl DeliveredUntil {
    /// Loads the time from the data directory. Events that occurred while no hooks were configured
    /// are never delivered.
    pub(crate) fn open(data: &Path, has_hooks: bool) -> Self {
        let file = data.join("hooks");
        let now = wall_ms();
        let until = fs::read_to_string(&file).ok().filter(|_| has_hooks);
        let until = until.and_then(|text| text.trim().parse::<u64>().ok());
        let delivered = Self {
            file,
            until: Arc::new(AtomicU64::new(until.unwrap_or(now).min(now))),
        };
        delivered.write();
        delivered
    }

    pub(crate) fn get(&self) -> u64 {
        self.until.load(Ordering::Relaxed)
    }

    /// Advances the time to `until`, capped at the local time because the value may come from a
    /// leader whose clock is ahead. The time goes back only after this machine's clock has.
    pub(crate) fn advance(&self, until: u64) {
        let now = wall_ms();
        let previous = self.get();
        let until = until.min(now);
        if until > previous || previous > now {
            self.until.store(until, Ordering::Relaxed);
            self.write();
        }
    }

    fn write(&self) {
        let temporary = self.file.with_extension("new");
        let file = muster_security::files::private_options()
            .truncate(true)
            .open(&temporary);
        let written = file.and_then(|mut file| write!(file, "{}", self.get()));
        // A failed write only causes some notifications to be delivered twice.
        let _ = written.and_then(|()| fs::rename(&temporary, &self.file));
    }
}

/// Notifies hooks whenever this coordinator is the leader; runs until dropped. `hook_events`
/// receives the `finished` and `spike` events of jobs.
pub(crate) async fn watch(
    hooks: Vec<Hook>,
    driver: Handle,
    event_files: EventFiles,
    data_folder: PathBuf,
    delivered: DeliveredUntil,
    mut hook_events: mpsc::UnboundedReceiver<Event>,
) {
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut conditions = Conditions::default();
    // Empty unless this coordinator is the leader.
    let mut queues = Vec::new();
    let mut lost_files = driver.lost_files.subscribe();
    loop {
        let message = tokio::select! {
            Some(event) = hook_events.recv() => Message::from_event(&event),
            Ok((job, text)) = lost_files.recv() => {
                Some(Message::new(Trigger::FileLost, wall_ms(), &job, &text))
            }
            _ = ticks.tick() => None,
        };
        if !driver.leadership().borrow().is_leader {
            queues.clear();
            continue;
        }
        if queues.is_empty() {
            conditions = Conditions::default();
            queues = hooks.iter().cloned().map(Queue::start).collect();
            // Wait until the files contain the events of all applied entries.
            event_files.wait_written().await;
            let folder = event_files.folder().to_owned();
            let until = delivered.get();
            let undelivered =
                crate::task::spawn_blocking(move || undelivered_messages(&folder, until)).await;
            let undelivered = undelivered.unwrap_or_default().into_iter();
            for message in undelivered.filter(|message| conditions.admit(message)) {
                queues.iter().for_each(|queue| queue.push(&message));
            }
        }
        if let Some(message) = message {
            if conditions.admit(&message) {
                queues.iter().for_each(|queue| queue.push(&message));
            }
            continue;
        }
        let snapshot = driver.read_local(|coordinator, now| {
            let status = coordinator.status();
            let voters = status.membership.voters;
            let reachable = status
                .peers
                .iter()
                .filter(|peer| peer.is_active && voters.contains(&peer.id));
            (
                coordinator.view().node_views(now),
                (reachable.count() + 1, voters.len()),
                coordinator.view().checkpoint_failures(),
                coordinator
                    .view()
                    .pools_report()
                    .map(|it| it.kept_machines.clone()),
            )
        });
        let Ok((nodes, members, failures, kept)) = snapshot.await else {
            continue;
        };
        let free = free_bytes(&data_folder).unwrap_or(u64::MAX);
        let mut messages = conditions.check(&nodes, members, free, wall_ms());
        messages.extend(conditions.check_checkpoints(&failures));
        messages.extend(conditions.check_kept_machines(&kept.unwrap_or_default(), wall_ms()));
        for message in messages {
            queues.iter().for_each(|queue| queue.push(&message));
        }
        let now = wall_ms().saturating_sub(APPLIED_WITHIN_MS);
        let oldest_pending = queues.iter().filter_map(Queue::oldest_ms).min();
        delivered.advance(oldest_pending.map_or(now, |oldest| now.min(oldest.saturating_sub(1))));
    }
}

/// Returns the messages about job events that may not have been delivered, oldest first.
fn undelivered_messages(folder: &Path, until_ms: u64) -> Vec<Message> {
    let jobs = list_jobs(folder, |_| true).unwrap_or_default();
    let files = jobs.iter().map(|job| file_path(folder, job));
    // Allow for clock skew between this leader and the previous one.
    let since = Duration::from_millis(until_ms.saturating_sub(MAX_CLOCK_SKEW_MS));
    let is_new = |path: &PathBuf| {
        let modified = EventFile::open(path).and_then(|file| file.modified());
        let modified = modified.map(|modified| modified.duration_since(std::time::UNIX_EPOCH));
        modified.is_ok_and(|modified| modified.is_ok_and(|modified| modified >= since))
    };
    let files = files.filter(is_new);
    let mut undelivered: Vec<Message> = files
        .flat_map(|path| messages_after(&path, until_ms))
        .collect();
    undelivered.sort_by_key(|message| message.time_ms);
    undelivered
}

/// Reads an event file and returns the messages for its events after `until_ms`.
fn messages_after(path: &Path, until_ms: u64) -> Vec<Message> {
    let read = |num_bytes: u64| {
        let file = EventFile::open(path)?;
        let offset = file.end()?.saturating_sub(num_bytes);
        let mut bytes = Vec::new();
        file.reader(offset..u64::MAX).read_to_end(&mut bytes)?;
        std::io::Result::Ok((offset, String::from_utf8_lossy(&bytes).into_owned()))
    };
    let mut num_bytes = TAIL_BYTES;
    loop {
        let (offset, text) = read(num_bytes).unwrap_or_default();
        let events = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Event>(line).ok());
        let events: Vec<Event> = events.collect();
        let covers_cutoff = events
            .first()
            .is_some_and(|first| first.time * 1000.0 <= until_ms as f64);
        if offset == 0 || covers_cutoff {
            let messages = events.iter().filter_map(Message::from_event);
            return messages
                .filter(|message| message.time_ms > until_ms)
                .collect();
        }
        num_bytes *= 8;
    }
}

/// Sends a test notification to every hook and returns the results.
pub(crate) async fn test(hooks: &[Hook]) -> v1::TestHooksReply {
    let text = "this is a test notification; no action is needed";
    let mut message = Message::new(Trigger::JobEnded, wall_ms(), "test", text);
    message.json["event"] = "test".into();
    let mut attempts = JoinSet::new();
    for (number, hook) in (1..).zip(hooks.iter().cloned()) {
        let message = message.json.clone();
        attempts.spawn(async move {
            let result =
                tokio::time::timeout(TEST_TIMEOUT, deliver_once(&hook.target, &message)).await;
            let failure = match result {
                Ok(delivered) => delivered.err().map(|error| error.to_string()),
                Err(_) => Some(format!("timed out after {} s", TEST_TIMEOUT.as_secs())),
            };
            (
                format!("{number}. {}", hook.label()),
                failure.unwrap_or_default(),
            )
        });
    }
    let failures = attempts.join_all().await.into_iter().collect();
    v1::TestHooksReply { failures }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_progress_survives_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("hooks"), "1000").unwrap();
        let delivered = DeliveredUntil::open(folder.path(), true);
        delivered.advance(2000);
        delivered.advance(1500);
        assert_eq!(DeliveredUntil::open(folder.path(), true).get(), 2000);
        // Test a clock that was ahead, then a period without hooks.
        delivered.advance(u64::MAX);
        assert!(delivered.get() <= wall_ms());
        fs::write(folder.path().join("hooks"), "1000").unwrap();
        assert!(DeliveredUntil::open(folder.path(), false).get() > 1000);
        assert!(DeliveredUntil::open(folder.path(), true).get() > 1000);
    }

    #[test]
    fn finished_event_is_found_despite_many_later_events() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.jsonl");
        let end = |time: f64| {
            format!(
                r#"{{"time":{time},"job":"a","history":1,"event":"finished","state":"completed","step":1,"steps_run":1,"arena_hash":"","optimizer_hash":"","trace":"","metrics":{{}},"goodput":1,"wall_s":1,"reason":"","path":""}}"#
            )
        };
        let step = r#"{"time":3.0,"job":"a","history":1,"event":"evaluated","step":1,"metrics":{"loss":1}}"#;
        let steps = vec![step; 5000].join("\n");
        fs::write(&path, [end(1.0), end(2.0), steps].join("\n")).unwrap();
        let found = messages_after(&path, 1500);
        let times: Vec<u64> = found.iter().map(|message| message.time_ms).collect();
        assert_eq!(times, [2000]);
        assert_eq!(messages_after(&path, 2500), []);
    }
}
