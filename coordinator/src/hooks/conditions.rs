//! What needs a person for as long as it lasts: told once it has lasted for a while, and again when it comes back.

use std::collections::{BTreeMap, BTreeSet};

use muster_proto::v1;

use super::hook::{Message, When};

/// So long a worker is silent before it counts as gone: one that is started anew is back by then.
const GONE_MS: u64 = 30_000;

/// Less than this is nearly nothing, for a coordinator in bytes, and for a worker as a part of its disk.
const FEW_BYTES: u64 = 5_000_000_000;
const SMALL_PART: f64 = 0.05;

/// Of so many looks in a row each must see a condition before it is told, and none before it is over: members are unheard for
/// a moment again and again, and disks are nearly full for hours.
const LOOKS_TO_TELL: u32 = 5;
const LOOKS_TO_END: u32 = 150;

/// What a condition is about, behind its kind.
type Key = (u8, String);

/// How long a condition is seen, or is not seen any more.
#[derive(Debug, Default)]
struct Seen {
    in_a_row: u32,
    missing: u32,
    is_told: bool,
}

/// The conditions that hold.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    seen: BTreeMap<Key, Seen>,
    /// The workers that this leader has heard: the others may have left long ago.
    heard: BTreeSet<String>,
}

impl Conditions {
    /// Looks again, and returns what is to be told. Of the members that vote, the leader hears some.
    pub(super) fn changed(
        &mut self,
        nodes: &[v1::NodeView],
        members: (usize, usize),
        free_bytes: u64,
        now_ms: u64,
    ) -> Vec<Message> {
        let mut present = self.present(nodes, members, free_bytes);
        for (key, seen) in &mut self.seen {
            if !present.contains_key(key) {
                seen.in_a_row = 0;
                seen.missing += 1;
            }
        }
        self.seen
            .retain(|_, seen| seen.missing < LOOKS_TO_END && (seen.is_told || seen.in_a_row > 0));
        for key in present.keys() {
            let seen = self.seen.entry(key.clone()).or_default();
            seen.in_a_row += 1;
            seen.missing = 0;
        }
        let mut told = Vec::new();
        for (key, seen) in &mut self.seen {
            if seen.in_a_row >= LOOKS_TO_TELL
                && !seen.is_told
                && let Some((when, text)) = present.remove(key)
            {
                seen.is_told = true;
                told.push(Message::new(when, now_ms, &key.1, &text));
            }
        }
        told
    }

    fn present(
        &mut self,
        nodes: &[v1::NodeView],
        (heard, voters): (usize, usize),
        free_bytes: u64,
    ) -> BTreeMap<Key, (When, String)> {
        let mut present = BTreeMap::new();
        let mut add = |when: When, about: &str, text: String| {
            present.insert((when as u8, about.to_owned()), (when, text));
        };
        for node in nodes {
            let name = &node.worker;
            if node.connected {
                self.heard.insert(name.clone());
            }
            let is_missed = self.heard.contains(name) || !node.jobs.is_empty();
            if !node.connected && !node.draining && is_missed && node.last_seen_ms_ago >= GONE_MS {
                add(
                    When::WorkerGone,
                    name,
                    format!("worker {name} is not heard any more"),
                );
            }
            let machine = node.machine.clone().unwrap_or_default();
            let part = machine.disk_free_bytes as f64 / machine.disk_total_bytes as f64;
            if node.connected && part < SMALL_PART {
                add(
                    When::Disk,
                    name,
                    format!("the disk of worker {name} is {:.0} % free", 100.0 * part),
                );
            }
        }
        if free_bytes < FEW_BYTES {
            let free = free_bytes as f64 / 1e9;
            let text = format!(
                "the coordinator that leads has {free:.1} GB of disk left, and ends when it is full"
            );
            add(When::Disk, "coordinator", text);
        }
        if voters > 1 && heard <= voters / 2 + 1 {
            let text =
                format!("{heard} of {voters} coordinators are heard: with one less, nobody leads");
            add(When::NoSpare, "group", text);
        }
        present
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lasts_is_told_once_and_again_when_it_comes_back() {
        let node = |silent_ms: u64| v1::NodeView {
            worker: "gpu-1".to_owned(),
            connected: silent_ms == 0,
            last_seen_ms_ago: silent_ms,
            ..v1::NodeView::default()
        };
        let mut conditions = Conditions::default();
        let mut look = |times: u32, silent_ms: u64, heard: usize| {
            let looks = (0..times).flat_map(|_| {
                let told = conditions.changed(&[node(silent_ms)], (heard, 3), u64::MAX, 7);
                told.into_iter()
                    .map(|message| message.when)
                    .collect::<Vec<_>>()
            });
            looks.collect::<Vec<_>>()
        };
        assert_eq!(look(10, GONE_MS, 3), [], "it left before this leader led");
        assert_eq!(look(1, 0, 3), []);
        assert_eq!(look(LOOKS_TO_TELL - 1, GONE_MS, 2), []);
        assert_eq!(
            look(1, GONE_MS, 3),
            [When::WorkerGone],
            "a member was unheard for a moment"
        );
        assert_eq!(look(10, GONE_MS, 3), []);
        assert_eq!(look(10, 0, 3), []);
        assert_eq!(look(10, GONE_MS, 3), [], "it was not over for long");
        assert_eq!(look(LOOKS_TO_END, 0, 3), []);
        assert_eq!(look(10, GONE_MS, 3), [When::WorkerGone]);
        assert_eq!(look(10, 0, 2), [When::NoSpare]);
    }
}
