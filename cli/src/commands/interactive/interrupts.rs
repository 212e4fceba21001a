//! Catches the signals that would end this process before it has restored the terminal or released
//! its job.

use std::future::poll_fn;
use std::io;
use std::process::ExitCode;
use std::task::Poll;

use muster_local::signals::is_ignored;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

const SIGNALS: [Signal; 6] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
];

pub(super) struct Interrupts(Vec<(Signal, unix::Signal)>);

impl Interrupts {
    /// Installs the handlers, except for signals that are ignored, as under `nohup`.
    pub(super) fn new() -> io::Result<Self> {
        let mut streams = Vec::new();
        for signal in SIGNALS.into_iter().filter(|signal| !is_ignored(*signal)) {
            streams.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        Ok(Self(streams))
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context) == Poll::Ready(Some(())) {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns the exit code that a shell reports for a process killed by `signal`.
pub(super) fn exit_code(signal: Signal) -> ExitCode {
    ExitCode::from(u8::try_from(128 + signal.as_raw()).unwrap_or(u8::MAX))
}
