//! Signal handling: turns termination signals into graceful or immediate stop requests.
//!
//! Most senders signal several processes of a run. A terminal signals its foreground group, Slurm
//! and systemd signal every process of a job, and `timeout` signals its child and then its own
//! group. Therefore only the process that the user started acts on these signals. Its children, and
//! the ranks of any worker, ignore them and stop only on [`PARENT_SIGNAL`] from their parent.

use std::time::{Duration, Instant};

use muster_worker::Shutdown;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::failure::Failure;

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

const KINDS: [(Signal, Kind); 5] = [
    (Signal::INT, Kind::Interrupt),
    (Signal::TERM, Kind::Terminate),
    (Signal::HUP, Kind::HangUp),
    (Signal::USR1, Kind::Warning),
    (Signal::USR2, Kind::Warning),
];

/// A request to stop this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopRequest {
    /// Stop as soon as no work would be lost.
    Graceful,
    /// Stop without waiting.
    Immediate,
}

/// The signals received so far.
#[derive(Debug, Default)]
struct RequestHistory {
    was_asked: bool,
    /// The time of the last SIGINT. Repeating SIGINT or SIGTERM forces an immediate stop.
    interrupted: Option<Instant>,
    /// The time of the last SIGTERM.
    terminated: Option<Instant>,
}

/// A second SIGINT within this time is a forwarded copy of the first, because users do not press
/// Ctrl-C this fast.
const CTRL_C_ECHO: Duration = Duration::from_millis(150);

/// A SIGINT within this time after a SIGTERM is the same request, forwarded by a launcher.
const FORWARDED_SIGTERM: Duration = Duration::from_secs(1);

/// A SIGTERM within this time after another request is a duplicate. `timeout` sends SIGTERM to its
/// child and then to its group. Slurm sends it to all processes of a job, and again a moment later.
/// A launcher that receives the same Ctrl-C as this process sends SIGTERM to its child, sometimes
/// after a delay.
const SIGTERM_ECHO: Duration = Duration::from_secs(5);

impl RequestHistory {
    /// Records a signal and returns its request, or `None` if it duplicates an earlier one.
    fn take(&mut self, kind: Kind, now: Instant) -> Option<StopRequest> {
        let is_first = !std::mem::replace(&mut self.was_asked, true);
        let is_over = |at: Instant, echo: Duration| now.duration_since(at) > echo;
        let insists = match kind {
            Kind::Interrupt => match (self.interrupted.replace(now), self.terminated) {
                (Some(at), _) => is_over(at, CTRL_C_ECHO),
                (None, Some(at)) => is_over(at, FORWARDED_SIGTERM),
                // After any other signal, the user knows that the run is stopping and wants to
                // force it.
                (None, None) => !is_first,
            },
            Kind::Terminate => {
                let last = self.interrupted.max(self.terminated.replace(now));
                last.is_some_and(|at| is_over(at, SIGTERM_ECHO))
            }
            // These never force a stop: both the kernel and the shell report a closed terminal, and
            // a warning is not urgent.
            Kind::HangUp | Kind::Warning => false,
        };
        match insists {
            true => Some(StopRequest::Immediate),
            false => is_first.then_some(StopRequest::Graceful),
        }
    }
}

/// The stop requests received by the top-level process.
#[derive(Debug)]
pub(crate) struct Signals {
    received: mpsc::UnboundedReceiver<Kind>,
    requests: RequestHistory,
}

impl Signals {
    /// Installs handlers for all stop signals except those inherited as ignored, as under `nohup`.
    pub(crate) fn new() -> Result<Self, Failure> {
        let ignored = Ignored::by_this_process();
        let (sender, received) = mpsc::unbounded_channel();
        for (number, kind) in KINDS {
            if ignored.has(number) {
                continue;
            }
            let mut signals = signal(kind_of(number))?;
            let sender = sender.clone();
            tokio::spawn(async move {
                while signals.recv().await.is_some() && sender.send(kind).is_ok() {}
            });
        }
        Ok(Self {
            received,
            requests: RequestHistory::default(),
        })
    }

    /// Waits for the next new request: first a graceful one, and then an immediate one.
    pub(crate) async fn next(&mut self) -> StopRequest {
        while let Some(kind) = self.received.recv().await {
            if let Some(request) = self.requests.take(kind, Instant::now()) {
                return request;
            }
        }
        // All stop signals are ignored in this process.
        std::future::pending().await
    }

    /// Waits for an immediate stop request.
    pub(crate) async fn immediate(&mut self) {
        while self.next().await != StopRequest::Immediate {}
    }
}

/// Makes a rank, which has no async runtime, ignore all stop signals except its worker's. That
/// signal calls `leave`.
pub(crate) fn listen_in_rank(leave: fn()) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let mut from_parent = runtime.block_on(async { listen_to_parent_only() })?;
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            if runtime.block_on(from_parent.recv()).is_some() {
                leave();
            }
        })?;
    Ok(())
}

/// Returns the shutdown tokens of a daemon. If `is_child` is set, only the parent's signal triggers
/// them.
pub(crate) fn shutdown(is_child: bool) -> Result<Shutdown, Failure> {
    let shutdown = Shutdown::default();
    let Shutdown { asked, at_once } = shutdown.clone();
    if is_child {
        let mut from_parent = listen_to_parent_only()?;
        tokio::spawn(async move {
            from_parent.recv().await;
            asked.cancel();
        });
        return Ok(shutdown);
    }
    let mut signals = Signals::new()?;
    tokio::spawn(async move {
        signals.next().await;
        asked.cancel();
        signals.immediate().await;
        at_once.cancel();
    });
    Ok(shutdown)
}

/// Ignores the stop signals that the parent handles, and listens for [`PARENT_SIGNAL`].
fn listen_to_parent_only() -> Result<tokio::signal::unix::Signal, Failure> {
    for (number, _) in KINDS {
        // Tokio never uninstalls a handler, so registering one disables the default action.
        drop(signal(kind_of(number))?);
    }
    Ok(signal(kind_of(PARENT_SIGNAL))?)
}

fn kind_of(signal: Signal) -> SignalKind {
    SignalKind::from_raw(signal.as_raw())
}

/// The bit mask of the signals that this process ignores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Ignored(u64);

impl Ignored {
    fn by_this_process() -> Self {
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

    /// Whether this process inherited a signal as deliberately ignored.
    fn has(self, signal: Signal) -> bool {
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
    fn asked(signals: &[(Kind, u64)]) -> Vec<Option<StopRequest>> {
        let (begun, mut requests) = (Instant::now(), RequestHistory::default());
        let take =
            |(kind, ms): &(Kind, u64)| requests.take(*kind, begun + Duration::from_millis(*ms));
        signals.iter().map(take).collect()
    }

    const END: Option<StopRequest> = Some(StopRequest::Graceful);
    const NOW: Option<StopRequest> = Some(StopRequest::Immediate);

    #[test]
    fn second_request_is_immediate_but_a_duplicate_is_not() {
        use Kind::{HangUp, Interrupt, Terminate, Warning};
        for (signals, expected) in [
            (&[(Interrupt, 0), (Interrupt, 400)][..], [END, NOW]),
            (&[(Interrupt, 0), (Terminate, 9_000)], [END, NOW]),
            (&[(Terminate, 0), (Terminate, 9_000)], [END, NOW]),
            (&[(Terminate, 0), (Interrupt, 2_000)], [END, NOW]),
            // Duplicates from a forwarding wrapper, `timeout` or Slurm.
            (&[(Interrupt, 0), (Interrupt, 5)], [END, None]),
            (&[(Terminate, 0), (Terminate, 1_500)], [END, None]),
            // A launcher that gets the same signal and terminates its child, immediately or after a
            // delay.
            (&[(Interrupt, 0), (Terminate, 1)], [END, None]),
            (&[(Interrupt, 0), (Terminate, 3_000)], [END, None]),
            (&[(Terminate, 0), (Interrupt, 30)], [END, None]),
            // A closed session, and a time limit that follows its warning.
            (&[(Terminate, 0), (HangUp, 1)], [END, None]),
            (&[(HangUp, 0), (HangUp, 9_000)], [END, None]),
            (&[(Warning, 0), (Terminate, 60_000)], [END, None]),
            (&[(Warning, 0), (Interrupt, 2_000)], [END, NOW]),
        ] {
            assert_eq!(asked(signals), expected, "{signals:?}");
        }
        let third = [(Warning, 0), (Terminate, 60_000), (Terminate, 70_000)];
        assert_eq!(asked(&third), [END, None, NOW]);
        // A second Ctrl-C counts, however a launcher forwarded the first.
        let through_a_launcher = [(Interrupt, 0), (Terminate, 1), (Interrupt, 600)];
        assert_eq!(asked(&through_a_launcher), [END, None, NOW]);
    }

    #[test]
    fn ignored_signals_are_read_from_proc_status() {
        let ignored = |mask: &str| Ignored::parse(&format!("Name:\tmuster\nSigIgn:\t{mask}\n"));
        let nohup = ignored("0000000000000001");
        assert!(nohup.has(Signal::HUP) && !nohup.has(Signal::TERM));
        // `trap "" INT`, and a background command in a script.
        assert!(ignored("0000000000000002").has(Signal::INT));
        assert!(!ignored("0000000000000006").has(Signal::INT));
        assert_eq!(ignored("nonsense"), Ignored::default());
    }
}
