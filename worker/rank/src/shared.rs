//! What the threads of a rank share: the engine's state, and the sockets that reports and records go out on.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::mpsc::Sender;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_proto::{frame, v1};
use muster_rank_engine::control::Event;
use muster_rank_engine::{Control, Trouble};

use crate::world_links::WorldLinks;

/// The state that the threads of a rank share.
#[derive(Debug)]
pub(crate) struct Shared {
    control: Mutex<Control<WorldLinks>>,
    changed: Condvar,
    reports: Mutex<TcpStream>,
    records: Sender<ToBulk>,
    since: Instant,
}

/// A message to the thread that sends records.
#[derive(Debug)]
pub(crate) enum ToBulk {
    /// Send all later records over this connection.
    Connection(TcpStream),
    Record(v1::StepRecord),
    /// Flush buffered records, because a report is being sent on the control connection.
    AtOnce,
}

impl Shared {
    pub(crate) fn new(
        assignment: v1::Assignment,
        reports: TcpStream,
        records: Sender<ToBulk>,
    ) -> Self {
        Self {
            control: Mutex::new(Control::new(assignment)),
            changed: Condvar::new(),
            reports: Mutex::new(reports),
            records,
            since: Instant::now(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Control<WorldLinks>> {
        self.control.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The time since the process began.
    pub(crate) fn now(&self) -> Duration {
        self.since.elapsed()
    }

    /// What this process is at present.
    pub(crate) fn key(&self) -> v1::RankKey {
        self.lock().key().clone()
    }

    /// Changes the state, and sends the reports and records that follow from it.
    pub(crate) fn tell<T>(&self, change: impl FnOnce(&mut Control<WorldLinks>) -> T) -> T {
        let mut control = self.lock();
        let told = change(&mut control);
        let effects = control.settle();
        // Under the lock, so that records keep their order; the channel takes them at once. The thread that
        // sends them ends with the process.
        for record in effects.records {
            let _ = self.records.send(ToBulk::Record(record));
        }
        if !effects.reports.is_empty() {
            // The steps before them are told before them.
            let _ = self.records.send(ToBulk::AtOnce);
        }
        drop(control);
        self.changed.notify_all();
        for report in effects.reports {
            send(&mut self.reports(), report);
        }
        if effects.ends {
            self.end_here();
        }
        told
    }

    /// Waits until `ready` gives something; it is asked again behind each change.
    pub(crate) fn wait<T>(&self, ready: impl FnMut(&mut Control<WorldLinks>) -> Option<T>) -> T {
        let result = self.wait_until(None, ready);
        result.expect("invariant: without a time there is no other end")
    }

    /// As [`Self::wait`], until `time` at the latest, if there is one.
    pub(crate) fn wait_until<T>(
        &self,
        time: Option<Duration>,
        mut ready: impl FnMut(&mut Control<WorldLinks>) -> Option<T>,
    ) -> Option<T> {
        let mut control = self.lock();
        loop {
            if let Some(result) = ready(&mut control) {
                drop(control);
                // Somebody may wait for what this has changed.
                self.changed.notify_all();
                return Some(result);
            }
            control = match time.map(|time| time.saturating_sub(self.now())) {
                Some(Duration::ZERO) => return None,
                Some(left) => {
                    let changed = self.changed.wait_timeout(control, left);
                    changed.unwrap_or_else(PoisonError::into_inner).0
                }
                None => {
                    let changed = self.changed.wait(control);
                    changed.unwrap_or_else(PoisonError::into_inner)
                }
            };
        }
    }

    /// As [`Self::wait`], until another thread is in trouble.
    pub(crate) fn wait_for<T>(
        &self,
        mut ready: impl FnMut(&mut Control<WorldLinks>) -> Option<Result<T, Trouble>>,
    ) -> Result<T, Trouble> {
        self.wait(|control| ready(control).or_else(|| control.trouble().map(Err)))
    }

    /// Something happened that a thread waits for, and that is not known here.
    pub(crate) fn look_again(&self) {
        drop(self.lock());
        self.changed.notify_all();
    }

    /// Puts an event into the mail of the thread that follows, and waits for room if need be; `false`
    /// where nobody reads it any more.
    pub(crate) fn offer(&self, event: Event) -> bool {
        let mut event = Some(event);
        self.wait(|control| control.offer(&mut event))
    }

    fn reports(&self) -> MutexGuard<'_, TcpStream> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// There is another daemon of the worker: it hears again what counts.
    pub(crate) fn talk_to(&self, stream: TcpStream) {
        let mut reports = self.reports();
        *reports = stream;
        // A thread that reports meanwhile has put its report into the outbox already, and sends it once
        // more behind these.
        let again = self.lock().reports_again();
        for report in again {
            send(&mut reports, report);
        }
    }

    /// Records go to another daemon of the worker, from the first that is not acknowledged.
    pub(crate) fn record_to(&self, stream: TcpStream) {
        self.tell(|control| {
            // In the channel all that is sent anew is behind the connection, and all else before.
            let _ = self.records.send(ToBulk::Connection(stream));
            control.machine().send_records_again();
        });
    }

    /// Ends the process, from which nothing is needed any more. No goodbye to the peers: a connection that
    /// just ends is the proof that they can pass on.
    pub(crate) fn end_here(&self) -> ! {
        tracing::debug!("nothing is lost by the end of this rank: it leaves");
        std::process::exit(0)
    }

    /// Ends the process, whose worker is gone for too long. No goodbye to the peers here either.
    pub(crate) fn end_without_worker(&self) -> ! {
        std::process::exit(1)
    }
}

/// When the worker is gone, the thread that reads orders notices, and looks for another daemon.
fn send(reports: &mut TcpStream, report: v1::RankReport) {
    let message = v1::FromRank {
        message: Some(v1::from_rank::Message::Report(report)),
    };
    let _ = reports.write_all(&frame::encode(&message));
}
