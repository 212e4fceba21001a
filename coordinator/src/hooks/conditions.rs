//! Detects ongoing conditions that need an operator's attention. A condition is reported once after
//! it has persisted for a while, and again if it clears and then recurs.

use std::collections::{BTreeMap, BTreeSet};

use muster_proto::v1;

use super::hook::{Message, When};

/// Time without contact after which a worker counts as gone. A restarted worker reconnects sooner.
const GONE_MS: u64 = 30_000;

/// Low disk space thresholds: free bytes for a coordinator, and the free fraction of the disk for a
/// worker.
const MIN_FREE_BYTES: u64 = 5_000_000_000;
const MIN_FREE_FRACTION: f64 = 0.05;

/// Number of consecutive checks in which a condition must be present to be reported, and absent to
/// be cleared. Members often drop out briefly, and disks can hover near full for hours.
const CHECKS_TO_REPORT: u32 = 5;
const CHECKS_TO_CLEAR: u32 = 150;

/// A condition's kind and subject.
type Key = (u8, String);

/// Counts of the consecutive checks in which a condition was present or absent.
#[derive(Debug, Default)]
struct Seen {
    in_a_row: u32,
    missing: u32,
    is_reported: bool,
}

/// Tracks the active conditions.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    seen: BTreeMap<Key, Seen>,
    /// The workers that have connected to this leader. Other workers may have left long ago.
    known_workers: BTreeSet<String>,
}

impl Conditions {
    /// Runs one check and returns the messages to send. `members` holds the number of reachable
    /// voters and the total number of voters.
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
        self.seen.retain(|_, seen| {
            seen.missing < CHECKS_TO_CLEAR && (seen.is_reported || seen.in_a_row > 0)
        });
        for key in present.keys() {
            let seen = self.seen.entry(key.clone()).or_default();
            seen.in_a_row += 1;
            seen.missing = 0;
        }
        let mut messages = Vec::new();
        for (key, seen) in &mut self.seen {
            if seen.in_a_row >= CHECKS_TO_REPORT
                && !seen.is_reported
                && let Some((when, text)) = present.remove(key)
            {
                seen.is_reported = true;
                messages.push(Message::new(when, now_ms, &key.1, &text));
            }
        }
        messages
    }

    fn present(
        &mut self,
        nodes: &[v1::NodeView],
        (reachable, voters): (usize, usize),
        free_bytes: u64,
    ) -> BTreeMap<Key, (When, String)> {
        let mut present = BTreeMap::new();
        let mut add = |when: When, about: &str, text: String| {
            present.insert((when as u8, about.to_owned()), (when, text));
        };
        for node in nodes {
            let name = &node.worker;
            if node.connected {
                self.known_workers.insert(name.clone());
            }
            let is_missed = self.known_workers.contains(name) || !node.jobs.is_empty();
            if !node.connected && !node.draining && is_missed && node.last_seen_ms_ago >= GONE_MS {
                add(
                    When::WorkerGone,
                    name,
                    format!("worker {name} is not responding"),
                );
            }
            let machine = node.machine.clone().unwrap_or_default();
            let part = machine.disk_free_bytes as f64 / machine.disk_total_bytes as f64;
            if node.connected && part < MIN_FREE_FRACTION {
                add(
                    When::Disk,
                    name,
                    format!(
                        "worker {name} is low on disk space: {:.0}% free",
                        100.0 * part
                    ),
                );
            }
        }
        if free_bytes < MIN_FREE_BYTES {
            let free = free_bytes as f64 / 1e9;
            let text = format!(
                "the leader coordinator has {free:.1} GB of disk space left and will exit \
                 if the disk fills up"
            );
            add(When::Disk, "coordinator", text);
        }
        if voters > 1 && reachable <= voters / 2 + 1 {
            let text = format!(
                "{reachable} of {voters} coordinators are reachable: one more failure leaves \
                     the group without a leader"
            );
            add(When::NoSpare, "group", text);
        }
        present
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_condition_is_reported_once_and_again_if_it_recurs() {
        let node = |silent_ms: u64| v1::NodeView {
            worker: "gpu-1".to_owned(),
            connected: silent_ms == 0,
            last_seen_ms_ago: silent_ms,
            ..v1::NodeView::default()
        };
        let mut conditions = Conditions::default();
        let mut check = |times: u32, silent_ms: u64, reachable: usize| {
            let checks = (0..times).flat_map(|_| {
                let messages = conditions.changed(&[node(silent_ms)], (reachable, 3), u64::MAX, 7);
                messages
                    .into_iter()
                    .map(|message| message.when)
                    .collect::<Vec<_>>()
            });
            checks.collect::<Vec<_>>()
        };
        assert_eq!(
            check(10, GONE_MS, 3),
            [],
            "the worker left before this leader was elected"
        );
        assert_eq!(check(1, 0, 3), []);
        assert_eq!(check(CHECKS_TO_REPORT - 1, GONE_MS, 2), []);
        assert_eq!(
            check(1, GONE_MS, 3),
            [When::WorkerGone],
            "a member was unreachable only briefly"
        );
        assert_eq!(check(10, GONE_MS, 3), []);
        assert_eq!(check(10, 0, 3), []);
        assert_eq!(
            check(10, GONE_MS, 3),
            [],
            "the condition did not clear for long enough"
        );
        assert_eq!(check(CHECKS_TO_CLEAR, 0, 3), []);
        assert_eq!(check(10, GONE_MS, 3), [When::WorkerGone]);
        assert_eq!(check(10, 0, 2), [When::NoSpare]);
    }
}
