//! Watches the other ranks while the programs run, and passes rank 0's notices down the spanning
//! tree.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_collective::{Error as CollectiveError, Group};
use muster_program::pmi::Pmi;
use muster_program::store::Store;
use serde::{Deserialize, Serialize};

use super::messages::{receive, send};
use super::watchdog::{self, Restart, Watchdog};
use crate::shared::Shared;

/// The interval for checking whether a milestone has been reached.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The events of a world that every rank must know.
#[derive(Default)]
pub(super) struct Milestones {
    /// Whether any program has tried to contact its peers.
    pub(super) has_rendezvous_started: AtomicBool,
    /// Whether the program of rank 0 has succeeded, in a job that ends with it.
    pub(super) is_first_rank_done: AtomicBool,
}

/// A message from rank 0 to all ranks.
#[derive(Serialize, Deserialize)]
enum Notice {
    RendezvousStarted,
    FirstRankDone,
    Restart(Restart),
}

/// The thread that owns a rank's connections during one world.
pub(super) struct PeerMonitor {
    pub(super) shared: Arc<Shared>,
    pub(super) generation: u64,
    pub(super) milestones: Arc<Milestones>,
    /// Whether the notice [`Notice::FirstRankDone`] is still to come.
    pub(super) awaits_first_rank: bool,
    /// The world's store, on rank 0 only.
    pub(super) store: Option<Store>,
    /// The PMI server, which MPI programs use instead of the store.
    pub(super) pmi: Option<Pmi>,
    pub(super) watchdog: Option<Watchdog>,
}

impl PeerMonitor {
    /// Runs until the world closes.
    pub(super) fn run(mut self, mut group: Group) {
        let parent = group.topology().parent();
        loop {
            let awaits_milestone = self.awaits_first_rank || !self.has_rendezvous_started();
            // A rank that awaits a notice blocks on its parent, so that it can pass it on at once.
            let (watch_timeout, receive_timeout) = match parent {
                _ if !awaits_milestone => (watchdog::INTERVAL, Duration::ZERO),
                None => (POLL_INTERVAL, Duration::ZERO),
                Some(_) => (Duration::ZERO, POLL_INTERVAL),
            };
            match group.watch(watch_timeout) {
                Ok(()) => {}
                // This rank or another one closed the world and has reported the cause.
                Err(CollectiveError::Revoked) => break,
                Err(error) => {
                    // The thread that runs the program detects the error itself.
                    let _ = self
                        .shared
                        .update(|control| control.on_collective_error(self.generation, &error));
                    break;
                }
            }
            let notice = match parent {
                Some(parent) => receive(&mut group, parent, receive_timeout),
                None => self.new_milestone(),
            };
            let restart = self.watchdog.as_mut().and_then(|it| it.poll(&mut group));
            for notice in notice.into_iter().chain(restart.map(Notice::Restart)) {
                for child in group.topology().children() {
                    send(&mut group, child, &notice);
                }
                self.follow(notice);
            }
        }
        group.close_in_background();
    }

    fn has_rendezvous_started(&self) -> bool {
        (self.milestones.has_rendezvous_started).load(Ordering::SeqCst)
    }

    /// On rank 0, returns a milestone that the other ranks do not know yet.
    fn new_milestone(&self) -> Option<Notice> {
        let has_clients = || {
            self.store.as_ref().is_some_and(Store::was_used)
                || self.pmi.as_ref().is_some_and(Pmi::was_used)
        };
        if !self.has_rendezvous_started() && has_clients() {
            return Some(Notice::RendezvousStarted);
        }
        let is_done = self.milestones.is_first_rank_done.load(Ordering::SeqCst);
        (self.awaits_first_rank && is_done).then_some(Notice::FirstRankDone)
    }

    fn follow(&mut self, notice: Notice) {
        match notice {
            Notice::RendezvousStarted => {
                (self.milestones.has_rendezvous_started).store(true, Ordering::SeqCst);
            }
            Notice::FirstRankDone => {
                self.awaits_first_rank = false;
                (self.milestones.is_first_rank_done).store(true, Ordering::SeqCst);
                self.shared.wake_all();
            }
            Notice::Restart(restart) => {
                if let Some(watchdog) = &self.watchdog {
                    watchdog.follow(restart);
                }
            }
        }
    }
}
