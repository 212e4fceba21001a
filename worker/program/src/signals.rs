//! The stop signals, which batch systems and service managers send to every process of a job. Only
//! the launcher acts on them, so the processes that supervise a program must survive them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};

const STOP_SIGNALS: [Signal; 5] = [
    Signal::SIGINT,
    Signal::SIGTERM,
    Signal::SIGHUP,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// Makes this process survive the stop signals, and returns a flag that they set. The signals are
/// caught, not ignored or blocked, so that child processes still get their default action.
///
/// # Errors
/// Returns an error if a handler cannot be installed.
pub fn catch_stop_signals() -> io::Result<Arc<AtomicBool>> {
    let was_signaled = Arc::default();
    for signal in STOP_SIGNALS {
        signal_hook::flag::register(signal as i32, Arc::clone(&was_signaled))?;
    }
    stop_signals().thread_unblock()?;
    Ok(was_signaled)
}

/// Calls `spawn` with the stop signals blocked. A child inherits the mask, so it is protected as
/// soon as it starts.
pub(crate) fn with_stop_signals_blocked<T>(spawn: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let previous = stop_signals().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let child = spawn();
    previous.thread_set_mask()?;
    child
}

pub(crate) fn is_stop_signal(number: i32) -> bool {
    Signal::try_from(number).is_ok_and(|signal| STOP_SIGNALS.contains(&signal))
}

fn stop_signals() -> SigSet {
    STOP_SIGNALS.into_iter().collect()
}
