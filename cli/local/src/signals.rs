//! Signal handling: turns termination signals into graceful or immediate stop requests.
//!
//! Most senders signal several processes of a run. A terminal signals its foreground group, Slurm
//! and systemd signal every process of a job, and `timeout` signals its child and then its own
//! group. Therefore only the process that the user started acts on these signals. Its child
//! processes and all ranks ignore these signals, and stop only when their parent sends
//! `PARENT_SIGNAL`.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use muster_proto::v1::StopReason;
use muster_runs::failure::Failure;
use muster_worker::Shutdown;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// The signal with which a parent asks a Muster process to exit.
pub(crate) const PARENT_SIGNAL: Signal = muster_worker::SHUTDOWN_SIGNAL;

/// The kinds of signals that request a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Ctrl-C.
    Interrupt,
    /// SIGTERM, which `kill`, service managers and batch systems send.
    Terminate,
    /// SIGHUP: the terminal or session was closed.
    HangUp,
    /// SIGUSR1 and SIGUSR2, which batch systems can send to warn of a time limit or preemption.
    Warning,
}

const STOP_SIGNALS: [(Signal, Kind, StopReason); 5] = [
    (Signal::INT, Kind::Interrupt, StopReason::Sigint),
    (Signal::TERM, Kind::Terminate, StopReason::Sigterm),
    (Signal::HUP, Kind::HangUp, StopReason::Sighup),
    (Signal::USR1, Kind::Warning, StopReason::Sigusr1),
    (Signal::USR2, Kind::Warning, StopReason::Sigusr2),
];

static HAS_RECEIVED_USR1: AtomicBool = AtomicBool::new(false);
static HAS_RECEIVED_OTHER: AtomicBool = AtomicBool::new(false);

/// Whether this process has handled SIGUSR1, and no other stop signal.
pub(crate) fn has_received_only_usr1() -> bool {
    HAS_RECEIVED_USR1.load(Ordering::Relaxed) && !HAS_RECEIVED_OTHER.load(Ordering::Relaxed)
}

/// A request to stop this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopRequest {
    /// Stop as soon as no work would be lost.
    Graceful,
    /// Stop without waiting.
    Immediate,
}

/// The signals received so far.
#[derive(Debug, Default)]
struct RequestHistory {
    has_request: bool,
    /// The time of the last SIGINT. Repeating SIGINT or SIGTERM forces an immediate stop.
    last_sigint: Option<Instant>,
    /// The time of the last SIGTERM.
    last_sigterm: Option<Instant>,
}

/// A second SIGINT within this time is a forwarded copy of the first, because users do not press
/// Ctrl-C this fast.
const SIGINT_DEDUP_WINDOW: Duration = Duration::from_millis(150);

/// A SIGINT within this time after a SIGTERM is the same request, forwarded by a launcher.
const FORWARDED_SIGTERM_WINDOW: Duration = Duration::from_secs(1);

/// A SIGTERM within this time after another request is a duplicate. `timeout` sends SIGTERM to its
/// child and then to its group. Slurm sends it to all processes of a job, and again a moment later.
/// A launcher that receives the same Ctrl-C as this process sends SIGTERM to its child, sometimes
/// after a delay.
const SIGTERM_DEDUP_WINDOW: Duration = Duration::from_secs(5);

impl RequestHistory {
    /// Records a signal and returns its request, or `None` if it duplicates an earlier one.
    fn record(&mut self, kind: Kind, now: Instant) -> Option<StopRequest> {
        let is_first = !std::mem::replace(&mut self.has_request, true);
        let is_outside_window = |time: Instant, window: Duration| now.duration_since(time) > window;
        let is_forced = match kind {
            Kind::Interrupt => match (self.last_sigint.replace(now), self.last_sigterm) {
                (Some(time), _) => is_outside_window(time, SIGINT_DEDUP_WINDOW),
                (None, Some(time)) => is_outside_window(time, FORWARDED_SIGTERM_WINDOW),
                // A different signal has already requested a stop, so this Ctrl-C forces it.
                (None, None) => !is_first,
            },
            Kind::Terminate => {
                let last = self.last_sigint.max(self.last_sigterm.replace(now));
                last.is_some_and(|time| is_outside_window(time, SIGTERM_DEDUP_WINDOW))
            }
            // These never force a stop: both the kernel and the shell report a closed terminal, and
            // a warning is not urgent.
            Kind::HangUp | Kind::Warning => false,
        };
        if is_forced {
            Some(StopRequest::Immediate)
        } else {
            is_first.then_some(StopRequest::Graceful)
        }
    }
}

/// The stop requests received by the top-level process.
#[derive(Debug)]
pub struct Signals {
    streams: Vec<(tokio::signal::unix::Signal, Kind, StopReason)>,
    requests: RequestHistory,
    stop_reason: StopReason,
}

impl Signals {
    /// Installs handlers for the stop signals. Skips any signal that this process inherited as
    /// ignored, as under `nohup`.
    ///
    /// # Errors
    /// Returns an error if a handler cannot be installed.
    pub fn new() -> Result<Self, Failure> {
        let ignored = IgnoredSignals::current();
        let mut streams = Vec::new();
        for (os_signal, kind, reason) in STOP_SIGNALS {
            if !ignored.contains(os_signal) {
                streams.push((signal(to_signal_kind(os_signal))?, kind, reason));
            }
        }
        Ok(Self {
            streams,
            requests: RequestHistory::default(),
            stop_reason: StopReason::Interrupted,
        })
    }

    /// Returns the signal of the latest request, as a reason for stopping a job.
    pub(crate) fn stop_reason(&self) -> StopReason {
        self.stop_reason
    }

    /// Waits for the next new request: first a graceful one, and then an immediate one.
    pub async fn next(&mut self) -> StopRequest {
        loop {
            // If several signals are pending, handle SIGINT first. A SIGINT that followed another
            // signal would force an immediate exit.
            let (kind, reason) = poll_fn(|context| {
                for (stream, kind, reason) in &mut self.streams {
                    if stream.poll_recv(context) == Poll::Ready(Some(())) {
                        return Poll::Ready((*kind, *reason));
                    }
                }
                Poll::Pending
            })
            .await;
            match reason {
                StopReason::Sigusr1 => HAS_RECEIVED_USR1.store(true, Ordering::Relaxed),
                _ => HAS_RECEIVED_OTHER.store(true, Ordering::Relaxed),
            }
            if let Some(request) = self.requests.record(kind, Instant::now()) {
                self.stop_reason = reason;
                return request;
            }
        }
    }

    /// Waits for an immediate stop request.
    pub async fn wait_for_immediate(&mut self) {
        while self.next().await != StopRequest::Immediate {}
    }
}

/// Makes a rank ignore the stop signals, and call `on_stop` when its worker sends
/// `PARENT_SIGNAL`. Listens on a dedicated thread, because a rank has no async runtime.
///
/// # Errors
/// Returns an error if a handler cannot be installed, or the thread cannot start.
pub fn listen_in_rank(on_stop: fn()) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let mut from_parent = runtime.block_on(async { listen_to_parent_only() })?;
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            if runtime.block_on(from_parent.recv()).is_some() {
                on_stop();
            }
        })?;
    Ok(())
}

/// Returns the shutdown tokens of a daemon. If `is_child` is set, only the parent's signal triggers
/// them.
///
/// # Errors
/// Returns an error if a handler cannot be installed.
pub fn shutdown(is_child: bool) -> Result<Shutdown, Failure> {
    let shutdown = Shutdown::default();
    let Shutdown {
        graceful,
        immediate,
    } = shutdown.clone();
    if is_child {
        let mut from_parent = listen_to_parent_only()?;
        tokio::spawn(async move {
            from_parent.recv().await;
            graceful.cancel();
        });
        return Ok(shutdown);
    }
    let mut signals = Signals::new()?;
    tokio::spawn(async move {
        signals.next().await;
        graceful.cancel();
        signals.wait_for_immediate().await;
        immediate.cancel();
    });
    Ok(shutdown)
}

/// Ignores the stop signals that the parent handles, and listens for `PARENT_SIGNAL`.
fn listen_to_parent_only() -> Result<tokio::signal::unix::Signal, Failure> {
    for (os_signal, ..) in STOP_SIGNALS {
        // Tokio never uninstalls a handler, so registering one disables the default action.
        drop(signal(to_signal_kind(os_signal))?);
    }
    Ok(signal(to_signal_kind(PARENT_SIGNAL))?)
}

/// Whether this process inherited `signal` as ignored, as under `nohup`.
#[must_use]
pub fn is_ignored(signal: Signal) -> bool {
    IgnoredSignals::current().contains(signal)
}

fn to_signal_kind(signal: Signal) -> SignalKind {
    SignalKind::from_raw(signal.as_raw())
}

/// The bit mask of the signals that this process ignores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct IgnoredSignals(u64);

impl IgnoredSignals {
    fn current() -> Self {
        let status = std::fs::read("/proc/self/status").unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&status))
    }

    /// Parses the `SigIgn` line of `/proc/PID/status`; see proc(5).
    fn parse(status: &str) -> Self {
        let mut lines = status.lines();
        let mask = lines.find_map(|line| line.strip_prefix("SigIgn:"));
        let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        Self(mask.unwrap_or_default())
    }

    /// Whether the parent process deliberately set this signal to be ignored.
    fn contains(self, signal: Signal) -> bool {
        let is_ignored = |signal: Signal| self.0 >> (signal.as_raw() - 1) & 1 == 1;
        // Shell scripts start background (`&`) commands with SIGINT and SIGQUIT ignored, but may
        // still send SIGINT to interrupt them.
        let is_background_job = signal == Signal::INT && is_ignored(Signal::QUIT);
        is_ignored(signal) && !is_background_job
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the requests produced by these signals, each given with its arrival time in
    /// milliseconds.
    fn requests_for(signals: &[(Kind, u64)]) -> Vec<Option<StopRequest>> {
        let start = Instant::now();
        let mut requests = RequestHistory::default();
        let record =
            |(kind, ms): &(Kind, u64)| requests.record(*kind, start + Duration::from_millis(*ms));
        signals.iter().map(record).collect()
    }

    const GRACEFUL: Option<StopRequest> = Some(StopRequest::Graceful);
    const IMMEDIATE: Option<StopRequest> = Some(StopRequest::Immediate);

    #[test]
    fn second_request_is_immediate_but_a_duplicate_is_not() {
        use Kind::{HangUp, Interrupt, Terminate, Warning};
        for (signals, expected) in [
            (
                &[(Interrupt, 0), (Interrupt, 400)][..],
                [GRACEFUL, IMMEDIATE],
            ),
            (&[(Interrupt, 0), (Terminate, 9_000)], [GRACEFUL, IMMEDIATE]),
            (&[(Terminate, 0), (Terminate, 9_000)], [GRACEFUL, IMMEDIATE]),
            (&[(Terminate, 0), (Interrupt, 2_000)], [GRACEFUL, IMMEDIATE]),
            // Duplicates from a forwarding wrapper, `timeout` or Slurm.
            (&[(Interrupt, 0), (Interrupt, 5)], [GRACEFUL, None]),
            (&[(Terminate, 0), (Terminate, 1_500)], [GRACEFUL, None]),
            // A launcher that gets the same signal and terminates its child, immediately or after a
            // delay.
            (&[(Interrupt, 0), (Terminate, 1)], [GRACEFUL, None]),
            (&[(Interrupt, 0), (Terminate, 3_000)], [GRACEFUL, None]),
            (&[(Terminate, 0), (Interrupt, 30)], [GRACEFUL, None]),
            // A closed session, and a batch system's warning signal followed by SIGTERM at the time
            // limit.
            (&[(Terminate, 0), (HangUp, 1)], [GRACEFUL, None]),
            (&[(HangUp, 0), (HangUp, 9_000)], [GRACEFUL, None]),
            (&[(Warning, 0), (Terminate, 60_000)], [GRACEFUL, None]),
            (&[(Warning, 0), (Interrupt, 2_000)], [GRACEFUL, IMMEDIATE]),
        ] {
            assert_eq!(requests_for(signals), expected, "{signals:?}");
        }
        let third = [(Warning, 0), (Terminate, 60_000), (Terminate, 70_000)];
        assert_eq!(requests_for(&third), [GRACEFUL, None, IMMEDIATE]);
        // A second Ctrl-C forces a stop, even if a launcher forwarded the first as SIGTERM.
        let through_a_launcher = [(Interrupt, 0), (Terminate, 1), (Interrupt, 600)];
        assert_eq!(
            requests_for(&through_a_launcher),
            [GRACEFUL, None, IMMEDIATE]
        );
    }

    #[test]
    fn ignored_signals_are_read_from_proc_status() {
        let ignored =
            |mask: &str| IgnoredSignals::parse(&format!("Name:\tmuster\nSigIgn:\t{mask}\n"));
        let nohup = ignored("0000000000000001");
        assert!(nohup.contains(Signal::HUP) && !nohup.contains(Signal::TERM));
        // `trap "" INT`, and a background command in a script.
        assert!(ignored("0000000000000002").contains(Signal::INT));
        assert!(!ignored("0000000000000006").contains(Signal::INT));
        assert_eq!(ignored("nonsense"), IgnoredSignals::default());
    }
}
