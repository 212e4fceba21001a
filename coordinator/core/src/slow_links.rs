//! Finds the machines with a slow network link, from the rates at which their programs send data to
//! each other. A machine's id is its first rank.

use std::collections::BTreeMap;

use muster_planner::{Activity, Straggler};
use muster_proto::v1;

/// A slow link takes at least this many times as long as a fast one for the same data.
const MIN_SLOWDOWN: f64 = 2.0;

/// The extra time is also at least this share of the job's time.
const MIN_SHARE: f64 = 0.1;

/// The kernel counts sending time in ticks, so that a fast link may report none.
const RESOLUTION_US: u64 = 10_000;

/// All connections from one machine to another.
#[derive(Default)]
struct Link {
    /// The mean throughput over the job's time.
    bytes_per_us: f64,
    /// The share of that time in which the busiest connection was sending.
    share: f64,
}

impl Link {
    fn rate(&self) -> f64 {
        self.bytes_per_us / self.share
    }
}

/// The links of one machine.
#[derive(Default)]
struct Evidence {
    slowdowns: Vec<f64>,
    can_send_fast: bool,
    can_receive_fast: bool,
}

/// Returns the machines that have several slow links, and no fast one in some direction. A single
/// slow link could be the fault of either end.
pub(crate) fn find<'a>(
    reports: impl Iterator<Item = &'a v1::LinkUsage>,
) -> BTreeMap<u32, Straggler> {
    let mut links: BTreeMap<(u32, u32), Link> = BTreeMap::new();
    for report in reports {
        let window_us = report.window_us.max(1) as f64;
        for connection in &report.connections {
            let link = links.entry((connection.from, connection.to)).or_default();
            let sending_us = connection.sending_us.max(RESOLUTION_US) as f64;
            link.bytes_per_us += connection.bytes as f64 / window_us;
            link.share = link.share.max(sending_us / window_us);
        }
    }
    let mut rates: Vec<f64> = links.values().map(Link::rate).collect();
    rates.sort_by(f64::total_cmp);
    // The median will not do: one of three machines has four of the six links.
    let fast_rate = rates.get(rates.len() * 3 / 4).copied().unwrap_or_default();
    let mut machines: BTreeMap<u32, Evidence> = BTreeMap::new();
    for (&(from, to), link) in &links {
        let slowdown = fast_rate / link.rate();
        if slowdown >= MIN_SLOWDOWN && link.share - link.share / slowdown >= MIN_SHARE {
            machines.entry(from).or_default().slowdowns.push(slowdown);
            machines.entry(to).or_default().slowdowns.push(slowdown);
        } else {
            machines.entry(from).or_default().can_send_fast = true;
            machines.entry(to).or_default().can_receive_fast = true;
        }
    }
    machines.retain(|_, it| it.slowdowns.len() > 1 && !(it.can_send_fast && it.can_receive_fast));
    let describe = |(machine, evidence): (u32, Evidence)| {
        let slowdown = evidence.slowdowns.into_iter().fold(f64::INFINITY, f64::min);
        let straggler = Straggler {
            activity: Activity::Reducing,
            percent: (slowdown * 100.0).round() as u32,
        };
        (machine, straggler)
    };
    machines.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESH: [(u32, u32); 6] = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
    const RING: [(u32, u32); 3] = [(0, 1), (1, 2), (2, 0)];

    /// Returns the slow machines if normal links send for 1 s of 30, and others for `slow_s`.
    fn named(links: &[(u32, u32)], slow_s: u64, is_slow: fn(u32, u32) -> bool) -> Vec<(u32, u32)> {
        let connections = links.iter().map(|&(from, to)| v1::ConnectionUsage {
            from,
            to,
            bytes: 1 << 30,
            sending_us: 1_000_000 * if is_slow(from, to) { slow_s } else { 1 },
        });
        let report = v1::LinkUsage {
            window_us: 30_000_000,
            connections: connections.collect(),
        };
        let slow = find([&report].into_iter()).into_iter();
        slow.map(|(machine, slow)| (machine, slow.percent))
            .collect()
    }

    #[test]
    fn only_the_machine_with_the_slow_port_is_named() {
        assert_eq!(named(&MESH, 8, |from, to| from == 1 || to == 1), [(1, 800)]);
        assert_eq!(named(&RING, 8, |from, to| from == 1 || to == 1), [(1, 800)]);
        assert_eq!(named(&MESH, 8, |from, _| from == 0), [(0, 800)]);
        assert_eq!(named(&MESH, 8, |_, to| to == 2), [(2, 800)]);
    }

    #[test]
    fn uniform_harmless_or_ambiguous_slowness_names_no_machine() {
        assert_eq!(named(&MESH, 8, |_, _| true), []);
        assert_eq!(named(&MESH, 3, |from, to| from == 1 || to == 1), []);
        assert_eq!(named(&MESH, 8, |from, to| from + to == 1), []);
        assert_eq!(named(&[], 8, |_, _| true), []);
    }
}
