//! Reaps orphans when Muster is process 1, as the entry point of a container is.
//!
//! Linux records which thread is the parent of a child, and gives orphans to the main thread of
//! process 1. So the command runs on another thread, and the main thread waits only for its own
//! children. It thus takes no exit status that the command or tokio is waiting for, provided that
//! a thread outlives the children that it starts. Signals need no forwarding.

use std::process::ExitCode;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use rustix::process::{WaitOptions, wait};

use crate::failure::{self, Failure};

/// The interval for reaping. A blocking wait would return at once while there are no orphans.
const REAP_INTERVAL: Duration = Duration::from_millis(250);

/// The usual stack size of a main thread.
const STACK_BYTES: usize = 8 << 20;

/// The exit code of a Rust program that panics.
const PANIC_EXIT_CODE: u8 = 101;

/// Runs `command` on a new thread, and reaps orphans until it returns. Must be called on the main
/// thread.
pub(crate) fn reap_while(command: fn() -> ExitCode) -> ExitCode {
    let (sender, exit_code) = channel();
    let builder = thread::Builder::new().name("command".to_owned());
    if let Err(error) = (builder.stack_size(STACK_BYTES)).spawn(move || sender.send(command())) {
        return failure::report(&Failure::from(error));
    }
    let this_thread_only = WaitOptions::from_bits_retain(libc::__WNOTHREAD.cast_unsigned());
    loop {
        match exit_code.recv_timeout(REAP_INTERVAL) {
            Ok(exit_code) => return exit_code,
            Err(RecvTimeoutError::Disconnected) => return ExitCode::from(PANIC_EXIT_CODE),
            Err(RecvTimeoutError::Timeout) => {}
        }
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG | this_thread_only) {}
    }
}
