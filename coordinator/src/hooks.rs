//! Commands and addresses that are told when a job ends, and when something of the cluster needs a person. The leader tells;
//! what a hook did not take is told again until it does, by the next leader too, so that a hook may hear of something twice.

mod conditions;
mod deliver;
mod hook;

use std::fs;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_proto::event::Event;
use muster_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::driver_handle::Handle;
use crate::event_files::EventFiles;
use crate::system::{free_bytes, wall_ms};
use conditions::Conditions;
use deliver::{Queue, tell};
use hook::Message;

pub use hook::{Hook, When};

/// Between two looks at the cluster.
const EVERY: Duration = Duration::from_secs(2);

/// How much of the end of a job's events is read for those that a leader before this one may not have told.
const TAIL_BYTES: u64 = 64 << 10;

/// An entry of the log is applied so soon after the time that it carries.
const APPLIED_WITHIN_MS: u64 = 10_000;

/// By how much the clocks of two coordinators may differ.
const CLOCKS_DIFFER_MS: u64 = 600_000;

/// How long a hook may take that is tried: somebody waits.
const TEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Up to when all was told that there was to tell, in milliseconds since the epoch; clones are of the same.
#[derive(Clone, Debug)]
pub(crate) struct ToldUntil {
    file: PathBuf,
    until: Arc<AtomicU64>,
}

impl ToldUntil {
    /// As the file in the data folder says. What was before the first hooks, or while there were none, is nobody's news.
    pub(crate) fn open(data: &Path, has_hooks: bool) -> Self {
        let (file, now) = (data.join("hooks"), wall_ms());
        let until = fs::read_to_string(&file).ok().filter(|_| has_hooks);
        let until = until.and_then(|text| text.trim().parse::<u64>().ok());
        let told = Self {
            file,
            until: Arc::new(AtomicU64::new(until.unwrap_or(now).min(now))),
        };
        told.write();
        told
    }

    pub(crate) fn get(&self) -> u64 {
        self.until.load(Ordering::Relaxed)
    }

    /// All before this was told, here or by the leader, whose clock may be ahead.
    pub(crate) fn rise(&self, until: u64) {
        let until = until.min(wall_ms());
        if self.until.fetch_max(until, Ordering::Relaxed) < until {
            self.write();
        }
    }

    fn write(&self) {
        let unfinished = self.file.with_extension("new");
        let written = fs::write(&unfinished, self.get().to_string());
        // Where it is not written, some of it is told again.
        let _ = written.and_then(|()| fs::rename(&unfinished, &self.file));
    }
}

/// Tells hooks while this coordinator leads, until it is dropped. `ended` brings the ends of jobs.
pub(crate) async fn watch(
    hooks: Vec<Hook>,
    driver: Handle,
    event_files: EventFiles,
    disk: PathBuf,
    told: ToldUntil,
    mut ended: mpsc::UnboundedReceiver<Event>,
) {
    let mut ticks = tokio::time::interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut conditions = Conditions::default();
    // There while this coordinator leads.
    let mut queues = Vec::new();
    loop {
        let message = tokio::select! {
            Some(event) = ended.recv() => Message::of(&event),
            _ = ticks.tick() => None,
        };
        if !driver.leadership().borrow().is_leader {
            queues.clear();
            continue;
        }
        if queues.is_empty() {
            conditions = Conditions::default();
            queues = hooks.iter().cloned().map(Queue::start).collect();
            // Now the files have the events of all applied entries.
            event_files.written().await;
            let (folder, until) = (event_files.folder().to_owned(), told.get());
            let missed = tokio::task::spawn_blocking(move || missed(&folder, until)).await;
            for message in missed.unwrap_or_default() {
                queues.iter().for_each(|queue| queue.push(&message));
            }
        }
        if let Some(message) = message {
            queues.iter().for_each(|queue| queue.push(&message));
            continue;
        }
        let seen = driver.read(true, |coordinator, now| {
            let status = coordinator.status();
            let voters = status.membership.voters;
            let heard = status
                .peers
                .iter()
                .filter(|peer| peer.is_active && voters.contains(&peer.id));
            (
                coordinator.node_views(now),
                (heard.count() + 1, voters.len()),
            )
        });
        let Ok((nodes, members)) = seen.await else {
            continue;
        };
        let free = free_bytes(&disk).unwrap_or(u64::MAX);
        for message in conditions.changed(&nodes, members, free, wall_ms()) {
            queues.iter().for_each(|queue| queue.push(&message));
        }
        let now = wall_ms().saturating_sub(APPLIED_WITHIN_MS);
        let waiting = queues.iter().filter_map(Queue::oldest_ms).min();
        told.rise(waiting.map_or(now, |oldest| now.min(oldest.saturating_sub(1))));
    }
}

/// The ends of jobs that may not have been told, oldest first.
fn missed(folder: &Path, until_ms: u64) -> Vec<Message> {
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    // The clock of the leader before this one may have been another.
    let since = Duration::from_millis(until_ms.saturating_sub(CLOCKS_DIFFER_MS));
    let is_new = |entry: &fs::DirEntry| {
        let changed = entry.metadata().and_then(|facts| facts.modified());
        let changed = changed.map(|changed| changed.duration_since(std::time::UNIX_EPOCH));
        changed.is_ok_and(|changed| changed.is_ok_and(|changed| changed >= since))
    };
    let files = files.filter(is_new);
    let mut missed: Vec<Message> = files
        .flat_map(|entry| ends_behind(&entry.path(), until_ms))
        .collect();
    missed.sort_by_key(|message| message.time_ms);
    missed
}

/// The ends in a job's events behind a time.
fn ends_behind(path: &Path, until_ms: u64) -> Vec<Message> {
    let read = |num_bytes: u64| {
        let mut file = fs::File::open(path)?;
        let begin = file.metadata()?.len().saturating_sub(num_bytes);
        file.seek(SeekFrom::Start(begin))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        std::io::Result::Ok((begin, String::from_utf8_lossy(&bytes).into_owned()))
    };
    let mut num_bytes = TAIL_BYTES;
    loop {
        let (begin, text) = read(num_bytes).unwrap_or_default();
        let events = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Event>(line).ok());
        let events: Vec<Event> = events.collect();
        let reaches = events
            .first()
            .is_some_and(|first| first.time * 1000.0 <= until_ms as f64);
        if begin == 0 || reaches {
            let ends = events.iter().filter_map(Message::of);
            return ends.filter(|message| message.time_ms > until_ms).collect();
        }
        num_bytes *= 8;
    }
}

/// Tells every hook that it is tried, and returns what each said.
pub(crate) async fn test(hooks: &[Hook]) -> v1::TestHooksReply {
    let text = "this is a test: nothing happened";
    let mut message = Message::new(When::JobEnded, wall_ms(), "test", text);
    message.json["event"] = "test".into();
    let mut tries = JoinSet::new();
    for (number, hook) in (1..).zip(hooks.iter().cloned()) {
        let message = message.json.clone();
        tries.spawn(async move {
            let told = tokio::time::timeout(TEST_TIMEOUT, tell(&hook.what, &message)).await;
            let late = |_| Err(format!("it took more than {} s", TEST_TIMEOUT.as_secs()));
            let failure = told.unwrap_or_else(late).err();
            (
                format!("{number}. {}", hook.label()),
                failure.unwrap_or_default(),
            )
        });
    }
    let failures = tries.join_all().await.into_iter().collect();
    v1::TestHooksReply { failures }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_far_all_was_told_outlives_a_process() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("hooks"), "1000").unwrap();
        let told = ToldUntil::open(folder.path(), true);
        told.rise(2000);
        told.rise(1500);
        assert_eq!(ToldUntil::open(folder.path(), true).get(), 2000);
        // A clock that was ahead, and a time without hooks.
        told.rise(u64::MAX);
        assert!(told.get() <= wall_ms());
        fs::write(folder.path().join("hooks"), "1000").unwrap();
        assert!(ToldUntil::open(folder.path(), false).get() > 1000);
        assert!(ToldUntil::open(folder.path(), true).get() > 1000);
    }

    #[test]
    fn an_end_is_found_behind_however_many_steps_came_after_it() {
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
        let found = ends_behind(&path, 1500);
        let times: Vec<u64> = found.iter().map(|message| message.time_ms).collect();
        assert_eq!(times, [2000]);
        assert_eq!(ends_behind(&path, 2500), []);
    }
}
