//! Detects ongoing conditions that need an operator's attention. A condition is reported once after
//! it has persisted for a while, and again if it clears and then recurs.

use std::collections::{BTreeMap, BTreeSet};

use muster_filestore::space::{COORDINATOR_ALERT_BYTES, WORKER_ALERT_PERCENT};
use muster_proto::v1;

use super::hook::{Message, Trigger};

/// Time without contact after which a worker is considered lost. A worker that restarts reconnects
/// within this time.
const WORKER_TIMEOUT_MS: u64 = 30_000;

/// A condition is reported after it is present in `CHECKS_TO_REPORT` consecutive checks, and
/// cleared after it is absent in `CHECKS_TO_CLEAR`. Coordinators are often briefly unreachable, and
/// disks can hover near full for hours.
const CHECKS_TO_REPORT: u32 = 5;
const CHECKS_TO_CLEAR: u32 = 150;

/// The minimum time between two messages about the loss spikes of one job.
const SPIKE_INTERVAL_MS: u64 = 300_000;

/// A condition's kind and subject.
type Key = (u8, String);

/// Counts of the consecutive checks in which a condition was present or absent.
#[derive(Debug, Default)]
struct ConditionState {
    num_present: u32,
    num_absent: u32,
    is_reported: bool,
}

/// Tracks the active conditions.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    states: BTreeMap<Key, ConditionState>,
    /// The workers that have connected to this leader. Other workers may have left long ago.
    known_workers: BTreeSet<String>,
    /// The jobs whose failing checkpoints were reported, each with the number of checks since it
    /// last had a failure.
    failing_jobs: BTreeMap<String, u32>,
    /// The kept machines that were reported, each with the number of checks since it was last kept.
    kept_machines: BTreeMap<String, u32>,
    /// The time of each job's recently reported spike.
    spike_times_ms: BTreeMap<String, u64>,
}

impl Conditions {
    /// Runs one check and returns the messages to send. `members` holds the number of reachable
    /// voters and the total number of voters.
    pub(super) fn check(
        &mut self,
        nodes: &[v1::NodeView],
        members: (usize, usize),
        free_bytes: u64,
        now_ms: u64,
    ) -> Vec<Message> {
        let mut active = self.active_conditions(nodes, members, free_bytes);
        for (key, state) in &mut self.states {
            if !active.contains_key(key) {
                state.num_present = 0;
                state.num_absent += 1;
            }
        }
        self.states.retain(|_, state| {
            state.num_absent < CHECKS_TO_CLEAR && (state.is_reported || state.num_present > 0)
        });
        for key in active.keys() {
            let state = self.states.entry(key.clone()).or_default();
            state.num_present += 1;
            state.num_absent = 0;
        }
        let mut messages = Vec::new();
        for (key, state) in &mut self.states {
            if state.num_present >= CHECKS_TO_REPORT
                && !state.is_reported
                && let Some((condition, text)) = active.remove(key)
            {
                state.is_reported = true;
                messages.push(Message::new(condition, now_ms, &key.1, &text));
            }
        }
        messages
    }

    /// Runs one check of the jobs whose checkpoints are failing. A failure is reported at once,
    /// because a rank has already given up a checkpoint.
    pub(super) fn check_checkpoints(
        &mut self,
        failures: &[(String, v1::CheckpointFailureView)],
    ) -> Vec<Message> {
        self.failing_jobs.retain(|_, num_checks| {
            *num_checks += 1;
            *num_checks <= CHECKS_TO_CLEAR
        });
        let failures = failures.iter();
        failures
            .filter(|(job, _)| self.failing_jobs.insert(job.clone(), 0).is_none())
            .map(|(job, view)| Message::from_checkpoint_failure(job, view))
            .collect()
    }

    /// Runs one check of the machines that an autoscaler cannot release, given the reason for each.
    pub(super) fn check_kept_machines(
        &mut self,
        kept: &BTreeMap<String, String>,
        now_ms: u64,
    ) -> Vec<Message> {
        self.kept_machines.retain(|_, num_checks| {
            *num_checks += 1;
            *num_checks <= CHECKS_TO_CLEAR
        });
        let mut messages = Vec::new();
        for (name, reason) in kept {
            if self.kept_machines.insert(name.clone(), 0).is_none() {
                let text = format!("machine {name} is kept, and still costs money: {reason}");
                messages.push(Message::new(Trigger::MachineKept, now_ms, name, &text));
            }
        }
        messages
    }

    /// Returns whether to send the message for a job event.
    pub(super) fn admit(&mut self, message: &Message) -> bool {
        if message.trigger != Trigger::Spike {
            return true;
        }
        let job = message.json["about"].to_string();
        let times = &mut self.spike_times_ms;
        times.retain(|_, time_ms| time_ms.abs_diff(message.time_ms) < SPIKE_INTERVAL_MS);
        let is_first = !times.contains_key(&job);
        times.entry(job).or_insert(message.time_ms);
        is_first
    }

    fn active_conditions(
        &mut self,
        nodes: &[v1::NodeView],
        (reachable, voters): (usize, usize),
        free_bytes: u64,
    ) -> BTreeMap<Key, (Trigger, String)> {
        let mut active = BTreeMap::new();
        let mut add = |condition: Trigger, subject: &str, text: String| {
            active.insert((condition as u8, subject.to_owned()), (condition, text));
        };
        for node in nodes {
            let name = &node.worker;
            if node.connected {
                self.known_workers.insert(name.clone());
            }
            let is_expected = self.known_workers.contains(name) || !node.jobs.is_empty();
            if !node.connected
                && !node.draining
                && is_expected
                && node.last_seen_ms_ago >= WORKER_TIMEOUT_MS
            {
                add(
                    Trigger::WorkerGone,
                    name,
                    format!("worker {name} is not responding"),
                );
            }
            let machine = node.machine.clone().unwrap_or_default();
            let free_fraction = machine.disk_free_bytes as f64 / machine.disk_total_bytes as f64;
            if node.connected && free_fraction * 100.0 < WORKER_ALERT_PERCENT as f64 {
                add(
                    Trigger::Disk,
                    name,
                    format!(
                        "worker {name} is low on disk space: {:.0}% free",
                        100.0 * free_fraction
                    ),
                );
            }
        }
        if free_bytes < COORDINATOR_ALERT_BYTES {
            let free = free_bytes as f64 / 1e9;
            let text = format!(
                "the leader coordinator has {free:.1} GB of disk space left and will exit \
                 if the disk fills up"
            );
            add(Trigger::Disk, "coordinator", text);
        }
        if voters > 1 && reachable <= voters / 2 + 1 {
            let text = format!(
                "{reachable} of {voters} coordinators are reachable: one more failure leaves \
                     the group without a leader"
            );
            add(Trigger::NoSpare, "group", text);
        }
        active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spikes_are_reported_once_per_job_and_interval() {
        let mut conditions = Conditions::default();
        let spikes = [("a", 0), ("a", 9), ("b", 9), ("a", SPIKE_INTERVAL_MS)];
        let admitted =
            spikes.map(|(job, ms)| conditions.admit(&Message::new(Trigger::Spike, ms, job, "")));
        assert_eq!(admitted, [true, false, true, true]);
    }

    #[test]
    fn failing_checkpoints_are_reported_at_once_and_again_only_after_a_quiet_period() {
        let failing = [("digits".to_owned(), v1::CheckpointFailureView::default())];
        let mut conditions = Conditions::default();
        let mut count = |times: u32, failures: &[_]| {
            let checks = (0..times).flat_map(|_| conditions.check_checkpoints(failures));
            checks.count()
        };
        assert_eq!(count(1, &failing), 1);
        assert_eq!(count(2 * CHECKS_TO_CLEAR, &failing), 0);
        assert_eq!(count(CHECKS_TO_CLEAR - 1, &[]) + count(1, &failing), 0);
        assert_eq!(count(CHECKS_TO_CLEAR, &[]), 0);
        assert_eq!(count(1, &failing), 1);
    }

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
                let messages = conditions.check(&[node(silent_ms)], (reachable, 3), u64::MAX, 7);
                messages
                    .into_iter()
                    .map(|message| message.trigger)
                    .collect::<Vec<_>>()
            });
            checks.collect::<Vec<_>>()
        };
        assert_eq!(
            check(10, WORKER_TIMEOUT_MS, 3),
            [],
            "the worker left before this leader was elected"
        );
        assert_eq!(check(1, 0, 3), []);
        assert_eq!(check(CHECKS_TO_REPORT - 1, WORKER_TIMEOUT_MS, 2), []);
        assert_eq!(
            check(1, WORKER_TIMEOUT_MS, 3),
            [Trigger::WorkerGone],
            "a member was unreachable only briefly"
        );
        assert_eq!(check(10, WORKER_TIMEOUT_MS, 3), []);
        assert_eq!(check(10, 0, 3), []);
        assert_eq!(
            check(10, WORKER_TIMEOUT_MS, 3),
            [],
            "the condition did not clear for long enough"
        );
        assert_eq!(check(CHECKS_TO_CLEAR, 0, 3), []);
        assert_eq!(check(10, WORKER_TIMEOUT_MS, 3), [Trigger::WorkerGone]);
        assert_eq!(check(10, 0, 2), [Trigger::NoSpare]);
    }
}
