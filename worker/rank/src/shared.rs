//! The state shared by a rank's threads: the engine's state, and the outgoing channels for reports
//! and records.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::mpsc::Sender;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_proto::{frame, v1};
use muster_rank_engine::control::Event;
use muster_rank_engine::{Control, RankError};

use crate::cluster_files::ClusterFiles;
use crate::world_links::WorldLinks;

/// The state that the threads of a rank share.
#[derive(Debug)]
pub(crate) struct Shared {
    control: Mutex<Control<WorldLinks>>,
    changed: Condvar,
    reports: Mutex<TcpStream>,
    records: Sender<RecordMessage>,
    started_at: Instant,
    pub(crate) files: ClusterFiles,
}

/// A message to the thread that sends records.
#[derive(Debug)]
pub(crate) enum RecordMessage {
    /// Send all later records over this connection.
    Connection(TcpStream),
    Record(v1::StepRecord),
    /// Flush buffered records, because a report is being sent on the control connection.
    Flush,
}

impl Shared {
    pub(crate) fn new(
        assignment: v1::Assignment,
        reports: TcpStream,
        records: Sender<RecordMessage>,
        files: ClusterFiles,
    ) -> Self {
        Self {
            control: Mutex::new(Control::new(assignment)),
            changed: Condvar::new(),
            reports: Mutex::new(reports),
            records,
            started_at: Instant::now(),
            files,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Control<WorldLinks>> {
        self.control.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time since the process started.
    pub(crate) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns the current identity of this process.
    pub(crate) fn key(&self) -> v1::RankKey {
        self.lock().key().clone()
    }

    /// Applies `change` to the state, and sends the resulting reports and records.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Control<WorldLinks>) -> T) -> T {
        let mut control = self.lock();
        let value = change(&mut control);
        self.send_effects(control);
        value
    }

    /// The part of [`Self::update`] that is not generic, and so is compiled only once.
    fn send_effects(&self, mut control: MutexGuard<'_, Control<WorldLinks>>) {
        let effects = control.take_effects();
        // Send under the lock to keep records in order; the channel never blocks. The sender thread
        // runs until the process exits.
        for record in effects.records {
            let _ = self.records.send(RecordMessage::Record(record));
        }
        if !effects.reports.is_empty() {
            // Flush the records of the steps that precede these reports.
            let _ = self.records.send(RecordMessage::Flush);
        }
        drop(control);
        self.changed.notify_all();
        for report in effects.reports {
            send(&mut self.reports(), report);
        }
        if effects.should_exit {
            self.exit_now();
        }
    }

    /// Waits until `ready` returns a value. `ready` is called again after each change.
    pub(crate) fn wait<T>(&self, ready: impl FnMut(&mut Control<WorldLinks>) -> Option<T>) -> T {
        let result = self.wait_until(None, ready);
        result.expect("invariant: a wait without a deadline cannot time out")
    }

    /// Like [`Self::wait`], but returns `None` once the optional deadline `time` is reached.
    pub(crate) fn wait_until<T>(
        &self,
        time: Option<Duration>,
        mut ready: impl FnMut(&mut Control<WorldLinks>) -> Option<T>,
    ) -> Option<T> {
        let mut control = self.lock();
        loop {
            if let Some(result) = ready(&mut control) {
                drop(control);
                // Another thread may be waiting for a change that `ready` made.
                self.changed.notify_all();
                return Some(result);
            }
            control = match time.map(|time| time.saturating_sub(self.now())) {
                Some(Duration::ZERO) => return None,
                Some(remaining) => {
                    let changed = self.changed.wait_timeout(control, remaining);
                    changed.unwrap_or_else(PoisonError::into_inner).0
                }
                None => {
                    let changed = self.changed.wait(control);
                    changed.unwrap_or_else(PoisonError::into_inner)
                }
            };
        }
    }

    /// Like [`Self::wait`], but returns an error if another thread fails.
    pub(crate) fn wait_for<T>(
        &self,
        mut ready: impl FnMut(&mut Control<WorldLinks>) -> Option<Result<T, RankError>>,
    ) -> Result<T, RankError> {
        self.wait(|control| ready(control).or_else(|| control.rank_error().map(Err)))
    }

    /// Wakes all waiting threads after a change outside the shared state.
    pub(crate) fn wake_all(&self) {
        drop(self.lock());
        self.changed.notify_all();
    }

    /// Queues an event for the thread that replicates the state while on standby. Blocks while the
    /// mailbox is full, and returns `false` if it is closed.
    pub(crate) fn offer(&self, event: Event) -> bool {
        let mut event = Some(event);
        self.wait(|control| control.offer(&mut event))
    }

    fn reports(&self) -> MutexGuard<'_, TcpStream> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Switches to a new daemon's control connection and resends all relevant reports.
    pub(crate) fn reconnect_control(&self, stream: TcpStream) {
        let mut reports = self.reports();
        *reports = stream;
        // A concurrent report is already in the outbox, so it is included here. The reporting
        // thread then sends it a second time.
        let pending = self.lock().reports_to_resend();
        for report in pending {
            send(&mut reports, report);
        }
    }

    /// Switches to a new daemon's records connection and resends all unacknowledged records.
    pub(crate) fn reconnect_records(&self, stream: TcpStream) {
        self.update(|control| {
            // Both calls run under the lock, so the sender thread gets the new connection
            // immediately before the resent records.
            let _ = self.records.send(RecordMessage::Connection(stream));
            control.machine().resend_records();
        });
    }

    /// Exits the process immediately. Called when the job no longer needs it. No disconnect message
    /// is sent, because peers rely on an abruptly closed connection to know that the process has
    /// exited.
    pub(crate) fn exit_now(&self) -> ! {
        tracing::debug!("exiting, since no step depends on this rank");
        std::process::exit(0)
    }

    /// Exits the process after its worker has been gone for too long. Peers get no disconnect
    /// message.
    pub(crate) fn exit_without_worker(&self) -> ! {
        std::process::exit(1)
    }
}

/// Sends a report, ignoring errors: the thread that reads directives detects a lost worker and
/// reconnects.
fn send(reports: &mut TcpStream, report: v1::RankReport) {
    let message = v1::FromRank {
        message: Some(v1::from_rank::Message::Report(report)),
    };
    let _ = reports.write_all(&frame::encode(&message));
}
