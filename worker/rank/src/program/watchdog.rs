//! Runs the hang watchdog across the ranks of a world. The statuses of the scripts travel up the
//! spanning tree to rank 0, which diagnoses and reports a hang. Its order to restart travels down
//! to the blocking rank, which closes the world as if its script had failed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_collective::Group;
use muster_program::hang::{Alarm, HangPolicy, Observer, RankStatus, diagnose};
use muster_proto::v1;
use muster_rank_engine::machine::Cause;
use muster_trainer::log_warning;
use serde::{Deserialize, Serialize};
use v1::rank_report::Report;

use super::messages::{receive, send};
use crate::shared::Shared;

/// The interval between two polls of the script.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// The most that one interval counts. A longer gap means that this rank was suspended too.
const MAX_GAP: Duration = Duration::from_secs(3);

/// The shortest time for which a script may import modules before it is reported as unobserved.
const MIN_START_MS: u64 = 300_000;

/// The exit code of a script that hung, the same as that of `timeout(1)`.
const EXIT_CODE: u8 = 124;

/// An order to restart the scripts.
#[derive(Serialize, Deserialize)]
pub(super) struct Restart {
    rank: u32,
    reason: String,
}

/// One rank's part of the watchdog, for one world.
pub(super) struct Watchdog {
    shared: Arc<Shared>,
    generation: u64,
    rank: u32,
    /// `None` if the probe could not be installed. The rank still relays the others' messages.
    observer: Option<Observer>,
    last_poll: Instant,
    /// The latest status of every rank; empty except on rank 0.
    statuses: Vec<RankStatus>,
    alarm: Alarm,
    /// The time at which to check that a requested timeout can take effect.
    check_at: Option<Instant>,
}

impl Watchdog {
    pub(super) fn new(
        shared: &Arc<Shared>,
        assignment: &v1::Assignment,
        policy: HangPolicy,
        observer: Option<Observer>,
    ) -> Self {
        let now = Instant::now();
        Self {
            shared: Arc::clone(shared),
            generation: assignment.generation,
            rank: assignment.rank,
            observer,
            last_poll: now,
            statuses: match assignment.rank {
                0 => vec![RankStatus::default(); assignment.num_ranks() as usize],
                _ => Vec::new(),
            },
            alarm: Alarm::new(policy),
            check_at: match policy {
                HangPolicy::RestartAfterMs(ms) => {
                    now.checked_add(Duration::from_millis(ms.max(MIN_START_MS)))
                }
                HangPolicy::Off | HangPolicy::Warn => None,
            },
        }
    }

    /// Polls the script and passes on the statuses, at most once per [`INTERVAL`]. On rank 0,
    /// returns the order to restart if one is due.
    pub(super) fn poll(&mut self, group: &mut Group) -> Option<Restart> {
        let elapsed = self.last_poll.elapsed();
        if elapsed < INTERVAL {
            return None;
        }
        self.last_poll += elapsed;
        let mut updates: Vec<(u32, RankStatus)> = Vec::new();
        if let Some(observer) = &mut self.observer {
            let elapsed_ms = elapsed.min(MAX_GAP).as_millis() as u64;
            updates.push((self.rank, observer.poll(elapsed_ms)));
        }
        for child in group.topology().children() {
            while let Some(more) = receive::<Vec<(u32, RankStatus)>>(group, child, Duration::ZERO) {
                updates.extend(more);
            }
        }
        let Some(parent) = group.topology().parent() else {
            return self.decide(updates);
        };
        send(group, parent, &updates);
        None
    }

    /// Reports a hang, and returns the order to restart if one is due.
    fn decide(&mut self, updates: Vec<(u32, RankStatus)>) -> Option<Restart> {
        for (rank, status) in updates {
            *self.statuses.get_mut(rank as usize)? = status;
        }
        let is_due = self.check_at.take_if(|time| *time <= Instant::now());
        if is_due.is_some() && !self.statuses.iter().any(RankStatus::is_observed) {
            log_warning!(
                Service,
                "the hang timeout has no effect so far: the script has not called \
                 init_process_group, or its command replaces or ignores PYTHONPATH"
            );
        }
        let mut hang = diagnose(&self.statuses)?;
        if let Some(elapsed) = muster_program::input::time_since_prompt() {
            hang.duration_ms = hang.duration_ms.min(elapsed.as_millis() as u64);
        }
        let response = self.alarm.respond(&hang)?;
        let seconds = hang.duration_ms / 1000;
        let restart = response.restarts.then(|| Restart {
            rank: hang.rank,
            reason: format!("its program hung for {seconds} s: {}", hang.reason),
        });
        let report = Report::ScriptHang(v1::ScriptHang {
            reason: hang.reason,
            duration_ms: hang.duration_ms,
            should_publish: response.warns,
        });
        self.shared
            .update(|control| control.report_best_effort(report));
        restart
    }

    /// Closes the world, if the order names this rank.
    pub(super) fn follow(&self, restart: Restart) {
        if restart.rank != self.rank {
            return;
        }
        let cause = Cause {
            reason: restart.reason,
            program_exit_code: EXIT_CODE,
            ..Cause::default()
        };
        self.shared.update(|control| {
            // A script that is being stopped has its own time limit.
            if !control.is_stopped() {
                control.machine().close(self.generation, cause);
            }
        });
    }
}
