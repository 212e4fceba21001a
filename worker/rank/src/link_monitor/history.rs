//! Derives stalls and transfer rates from successive samples of a program's connections.

use std::collections::BTreeMap;
use std::time::Duration;

use super::sockets::{Route, Socket};

/// The time without an acknowledgement after which a connection has stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A stall is reported again once it is this many times as long. After an outage, TCP takes up to
/// two minutes to try again.
const REPEAT_FACTOR: u32 = 3;

/// The shortest time over which rates are measured.
const MIN_WINDOW: Duration = Duration::from_secs(30);

/// The least that a connection must send in a window to count. Less would measure only its latency.
const MIN_TRANSFER_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct History {
    by_inode: BTreeMap<u32, Connection>,
    /// The routes to test, with the longest time for which each was unanswered.
    suspects: BTreeMap<Route, Duration>,
    /// The route on which a peer's heartbeats have stopped in the last world.
    pub(super) silent_route: Option<Route>,
    /// The newest world in which the ranks have tested their suspected links.
    pub(super) tested_generation: u64,
    window_start: Duration,
    last_transfer: Option<Duration>,
}

#[derive(Debug)]
struct Connection {
    latest: Socket,
    at_window_start: Socket,
    /// The last time at which the connection had nothing to repeat, or made progress.
    last_healthy: Duration,
    /// The duration of a stall at which it is next reported.
    next_report: Duration,
}

/// The data that the program has sent in some time.
pub(super) struct Window {
    pub(super) duration: Duration,
    pub(super) transfers: Vec<Transfer>,
}

/// One connection's part of a [`Window`].
pub(super) struct Transfer {
    pub(super) route: Route,
    pub(super) bytes: u64,
    pub(super) sending_us: u64,
}

impl History {
    /// Records a sample of all connections. Returns the route and the duration of a stall to report.
    pub(super) fn record(
        &mut self,
        sockets: &[Socket],
        now: Duration,
    ) -> Option<(Route, Duration)> {
        let mut previous = std::mem::take(&mut self.by_inode);
        if previous.is_empty() {
            self.window_start = now;
        }
        let mut stall = None;
        for &socket in sockets {
            let mut connection = previous.remove(&socket.inode).unwrap_or(Connection {
                latest: socket,
                at_window_start: socket,
                last_healthy: now,
                next_report: STALL_TIMEOUT,
            });
            if !socket.is_unanswered || socket.bytes_acked > connection.latest.bytes_acked {
                connection.last_healthy = now;
                connection.next_report = STALL_TIMEOUT;
            } else {
                let duration = now - connection.last_healthy;
                // A program may report an error long before the stall's timeout.
                let longest = self.suspects.entry(socket.route).or_default();
                *longest = duration.max(*longest);
                if duration >= connection.next_report {
                    connection.next_report = duration * REPEAT_FACTOR;
                    stall = Some((socket.route, duration));
                }
            }
            connection.latest = socket;
            self.by_inode.insert(socket.inode, connection);
        }
        stall
    }

    /// Ends the current window, if it is long enough and has a transfer.
    pub(super) fn take_window(&mut self, now: Duration) -> Option<Window> {
        let duration = now.saturating_sub(self.window_start);
        let transfers = self.by_inode.values().map(Connection::transfer);
        let transfers: Vec<_> = transfers
            .filter(|it| it.bytes >= MIN_TRANSFER_BYTES)
            .collect();
        if duration < MIN_WINDOW || transfers.is_empty() {
            return None;
        }
        for connection in self.by_inode.values_mut() {
            connection.at_window_start = connection.latest;
        }
        self.window_start = now;
        self.last_transfer = Some(now);
        Some(Window {
            duration,
            transfers,
        })
    }

    /// Returns the end of the last window.
    pub(super) fn last_transfer(&self) -> Option<Duration> {
        self.last_transfer
    }

    /// Returns the longest time without an acknowledgement among the used routes, and its route.
    pub(super) fn worst_suspect(
        &self,
        is_used: impl Fn(Route) -> bool,
    ) -> Option<(Duration, Route)> {
        let used = self.suspects.iter().filter(|(route, _)| is_used(**route));
        used.map(|(route, duration)| (*duration, *route)).max()
    }

    pub(super) fn clear_suspects(&mut self, is_used: impl Fn(Route) -> bool) {
        self.suspects.retain(|route, _| !is_used(*route));
    }

    /// Returns the routes that have failed their last test.
    pub(super) fn dead_routes(&self) -> Vec<Route> {
        let dead = self
            .suspects
            .iter()
            .filter(|(_, duration)| **duration == Duration::MAX);
        dead.map(|(route, _)| *route).collect()
    }

    /// Has every world that uses `route` test it first, until it works.
    pub(super) fn mark_dead(&mut self, route: Route) {
        self.suspects.insert(route, Duration::MAX);
    }
}

impl Connection {
    fn transfer(&self) -> Transfer {
        let start = self.at_window_start;
        Transfer {
            route: start.route,
            bytes: self.latest.bytes_acked.saturating_sub(start.bytes_acked),
            sending_us: self.latest.sending_us.saturating_sub(start.sending_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a stall is reported, given the acknowledged bytes at each.
    fn reports(is_unanswered: bool, bytes_acked: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut history = History::default();
        let is_reported = |second: &u64| {
            let socket = Socket {
                inode: 1,
                route: Route {
                    from: [10, 0, 0, 1].into(),
                    to: [10, 0, 0, 2].into(),
                },
                bytes_acked: bytes_acked(*second),
                sending_us: 0,
                is_unanswered,
            };
            history
                .record(&[socket], Duration::from_secs(*second))
                .is_some()
        };
        (0..100).filter(is_reported).collect()
    }

    #[test]
    fn dead_connection_is_reported_at_growing_intervals() {
        assert_eq!(reports(true, |second| second.min(5)), [15, 35, 95]);
    }

    #[test]
    fn lossy_link_and_busy_peer_are_no_stalls() {
        assert!(reports(true, |second| second / 9).is_empty());
        assert!(reports(false, |_| 0).is_empty());
    }
}
