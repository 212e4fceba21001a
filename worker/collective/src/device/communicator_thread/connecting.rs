//! Connects the communicators of all ranks in a world. Either all succeed or all fail.

use std::time::{Duration, Instant};

use super::CommunicatorThread;
use crate::device::group::{TICK, explain};
use crate::error::Error;
use crate::group::Group;

/// The grace period for this rank's communicator once another rank has stopped waiting for its own.
/// Whether that rank connected or failed, this one will connect soon or never.
const LAGGARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until every rank's communicator is connected, while watching the group for failures. If
/// any rank does not connect within half of the remaining time, all ranks abort their communicators
/// and the group remains usable. `interrupt` unblocks the communicator thread.
///
/// # Errors
/// Returns [`Error::Device`] if a communicator does not connect, or any error from the group.
pub(crate) fn connected(
    group: &mut Group,
    mut communicator: CommunicatorThread,
    interrupt: impl FnOnce(),
    until: Option<Instant>,
) -> Result<CommunicatorThread, Error> {
    let now = Instant::now();
    let halfway = until.map(|until| now + until.saturating_duration_since(now) / 2);
    let settled = await_ready(group, &communicator, halfway);
    let settled = settled.map_err(|error| group.fail(error));
    let agreed = settled.and_then(|settled| agree(group, settled, until));
    agreed.inspect_err(|_| {
        interrupt();
        communicator.abort(GIVE_UP_TIMEOUT);
    })?;
    Ok(communicator)
}

/// Exchanges connection results with all ranks, and returns an error if any rank failed.
fn agree(
    group: &mut Group,
    settled: Result<(), String>,
    until: Option<Instant>,
) -> Result<(), Error> {
    // Empty if the communicator is connected; otherwise `1` followed by the reason.
    let own = settled.map_or_else(|what| [b"1", what.as_bytes()].concat(), |()| Vec::new());
    let left = until.map_or(Duration::MAX, |until| {
        until.saturating_duration_since(Instant::now())
    });
    let all = group.all_gather(own, left)?;
    for (rank, reply) in group.world().ranks().zip(&all) {
        if let Some((_, what)) = reply.split_first() {
            let what = String::from_utf8_lossy(what);
            return Err(Error::Device {
                what: format!("rank {rank} could not connect to the other ranks' devices: {what}"),
            });
        }
    }
    Ok(())
}

/// The timeout for aborting a communicator that never connected. It holds no memory that anything
/// waits for.
const GIVE_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits for this rank's communicator. The inner error is the reason why it did not connect, and
/// the outer error comes from the group.
fn await_ready(
    group: &mut Group,
    communicator: &CommunicatorThread,
    until: Option<Instant>,
) -> Result<Result<(), String>, Error> {
    let mut awaited_since: Option<Instant> = None;
    loop {
        match communicator.wait_ready(TICK) {
            Ok(true) => return Ok(Ok(())),
            Ok(false) => group.watch(Duration::ZERO)?,
            Err(failure) => {
                return match explain(group, &failure, until) {
                    Error::Device { what } => Ok(Err(what)),
                    error => Err(error),
                };
            }
        }
        let now = Instant::now();
        if group.is_awaited() {
            let since = *awaited_since.get_or_insert(now);
            if now.duration_since(since) >= LAGGARD_TIMEOUT {
                let what = format!(
                    "timed out {} s after another rank finished",
                    LAGGARD_TIMEOUT.as_secs()
                );
                return Ok(Err(what));
            }
        }
        if until.is_some_and(|until| until <= now) {
            return Ok(Err("the connection timed out".to_owned()));
        }
    }
}
