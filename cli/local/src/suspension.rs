//! The response to Ctrl-Z. It suspends only the command in the terminal, because the ranks are in
//! other process groups. Suspending those too would make them miss their heartbeats.

use std::sync::atomic::{AtomicBool, Ordering};

use muster_runs::failure::Failure;
use muster_runs::notice::{self, Notice, WarningKind};
use nix::unistd::{getpgrp, getsid};
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::signals::is_ignored;

/// Makes Ctrl-Z say that training continues, from now until this process exits.
///
/// # Errors
/// Returns an error if the handler cannot be installed.
pub fn explain_ctrl_z() -> Result<(), Failure> {
    static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
    if IS_INSTALLED.swap(true, Ordering::Relaxed) || is_ignored(Signal::TSTP) {
        return Ok(());
    }
    let mut requests = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    tokio::spawn(async move {
        while requests.recv().await.is_some() {
            suspend();
        }
    });
    Ok(())
}

fn suspend() {
    // No shell can continue the group of a session's leader, as under `ssh -t`. The kernel's
    // default is to ignore Ctrl-Z there too.
    if is_in_session_leaders_group() {
        notice::send(Notice::RunWarning(
            WarningKind::Service,
            "training continues after Ctrl-Z; press Ctrl-C to stop it",
        ));
        return;
    }
    notice::send(Notice::RunWarning(
        WarningKind::Service,
        "training continues after Ctrl-Z; to stop it, run `fg` and press Ctrl-C",
    ));
    // The handler has replaced the default action, for which the shell is waiting.
    let _ = kill_process(getpid(), Signal::STOP);
}

fn is_in_session_leaders_group() -> bool {
    // An ID is 0 if its leader is outside this PID namespace, which rustix's `Pid` cannot hold.
    getsid(None).is_ok_and(|session| session.as_raw() != 0 && session == getpgrp())
}
