//! Graceful exit when the worker shuts down. The request arrives as a signal, so the state here is
//! process-wide.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::checkpoints;
use crate::shared::Shared;

/// The interval at which a leaving rank checks whether its grace period has expired.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The rank of this process, once it has its first assignment.
static RANK: Mutex<Option<Arc<Shared>>> = Mutex::new(None);

/// Exits this process as soon as no step would be lost. The exit is immediate if other ranks hold a
/// copy of this rank's state; otherwise a checkpoint is written first. Never returns.
pub fn leave() {
    let rank = RANK.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let Some(shared) = rank else {
        std::process::exit(0);
    };
    if checkpoints::is_state_superseded(&shared) {
        tracing::info!("the job has a newer checkpoint than this rank's state");
        std::process::exit(0);
    }
    let now = shared.now();
    let mut grace = shared.update(|control| control.leave(now));
    loop {
        thread::sleep(POLL_INTERVAL);
        let now = shared.now();
        if shared.update(|control| control.is_grace_period_over(&mut grace, now)) {
            std::process::exit(0)
        }
    }
}

/// Registers the rank that [`leave`] acts on.
pub(crate) fn register(shared: &Arc<Shared>) {
    *RANK.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(shared));
}
