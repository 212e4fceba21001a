//! Connects the device communicators of all ranks in a group. Either all succeed or all fail.

use std::time::{Duration, Instant};

use super::CommunicatorThread;
use crate::device::group::{POLL_INTERVAL, diagnose};
use crate::error::Error;
use crate::group::Group;

/// The time that this rank keeps waiting to connect after a peer has connected or given up. A
/// connection that has not completed by then is assumed to be stuck.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until every rank's communicator is connected, while watching the group for failures. If
/// any rank does not connect within half of the remaining time, all ranks abort their communicators
/// and the group remains usable. `interrupt` unblocks the communicator thread.
///
/// # Errors
/// Returns [`Error::Device`] if a communicator does not connect, or any error from the group.
pub fn wait_connected(
    group: &mut Group,
    mut communicator: CommunicatorThread,
    interrupt: impl FnOnce(),
    deadline: Option<Instant>,
) -> Result<CommunicatorThread, Error> {
    let now = Instant::now();
    let halfway = deadline.map(|deadline| now + deadline.saturating_duration_since(now) / 2);
    let local_result = await_ready(group, &communicator, halfway);
    let local_result = local_result.map_err(|error| group.fail(error));
    let result =
        local_result.and_then(|local_result| exchange_results(group, local_result, deadline));
    result.inspect_err(|_| {
        interrupt();
        communicator.abort(ABORT_TIMEOUT);
    })?;
    Ok(communicator)
}

/// Exchanges connection results with all ranks, and returns an error if any rank failed.
fn exchange_results(
    group: &mut Group,
    local_result: Result<(), String>,
    deadline: Option<Instant>,
) -> Result<(), Error> {
    // Empty if the communicator is connected; otherwise `1` followed by the reason.
    let encoded =
        local_result.map_or_else(|detail| [b"1", detail.as_bytes()].concat(), |()| Vec::new());
    let remaining = deadline.map_or(Duration::MAX, |deadline| {
        deadline.saturating_duration_since(Instant::now())
    });
    let replies = group.all_gather_eagerly(encoded, remaining)?;
    for (rank, reply) in group.membership().ranks().zip(&replies) {
        if let Some((_, detail)) = reply.split_first() {
            let detail = String::from_utf8_lossy(detail);
            return Err(Error::Device {
                detail: format!(
                    "rank {rank} could not connect to the other ranks' devices: {detail}"
                ),
            });
        }
    }
    Ok(())
}

/// The timeout for aborting a communicator that never connected. It can be short because no
/// transfer is using any memory yet.
const ABORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits for this rank's communicator. The inner error is the reason why it did not connect, and
/// the outer error comes from the group.
fn await_ready(
    group: &mut Group,
    communicator: &CommunicatorThread,
    deadline: Option<Instant>,
) -> Result<Result<(), String>, Error> {
    let mut peer_ready_since: Option<Instant> = None;
    loop {
        match communicator.wait_ready(POLL_INTERVAL) {
            Ok(true) => return Ok(Ok(())),
            Ok(false) => group.watch(Duration::ZERO)?,
            Err(failure) => {
                return match diagnose(group, &failure, deadline) {
                    Error::Device { detail } => Ok(Err(detail)),
                    error => Err(error),
                };
            }
        }
        let now = Instant::now();
        if group.has_peer_started_next() {
            let since = *peer_ready_since.get_or_insert(now);
            if now.duration_since(since) >= STRAGGLER_TIMEOUT {
                let detail = format!(
                    "timed out {} s after another rank finished",
                    STRAGGLER_TIMEOUT.as_secs()
                );
                return Ok(Err(detail));
            }
        }
        if deadline.is_some_and(|deadline| deadline <= now) {
            return Ok(Err("the connection timed out".to_owned()));
        }
    }
}
