//! Counts and logs the refusals at the coordinator's port. The log is rate-limited, because anyone
//! who can reach the port can cause them.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// At most `MAX_LINES` refusals are logged per `WINDOW`. Each line has the total, which shows gaps.
const MAX_LINES: u64 = 50;
const WINDOW: Duration = Duration::from_secs(10);

/// Counts the connections and messages refused at the coordinator's port.
#[derive(Clone, Debug, Default)]
pub(crate) struct RefusalCounter(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    total: u64,
    /// The start of the current window, and the total before it.
    window: Option<(Instant, u64)>,
}

impl RefusalCounter {
    /// Counts one refusal, and logs it with its reason.
    pub(crate) fn count(&self, from: Option<SocketAddr>, reason: &str) {
        let (count, count_in_window) = {
            let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let current = counts.window.filter(|(start, _)| start.elapsed() < WINDOW);
            let (start, before) = current.unwrap_or((Instant::now(), counts.total));
            counts.window = Some((start, before));
            counts.total += 1;
            (counts.total, counts.total - before)
        };
        if count_in_window <= MAX_LINES {
            let from =
                from.map_or_else(|| "an unknown address".to_owned(), |from| from.to_string());
            tracing::warn!("refused {from}: {reason} ({count} so far)");
        }
    }

    #[cfg(test)]
    pub(crate) fn total(&self) -> u64 {
        self.0.lock().unwrap().total
    }
}
