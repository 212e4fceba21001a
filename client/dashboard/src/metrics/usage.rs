//! The metrics of usage by user and team, and of the teams' settings.
//!
//! The totals are gauges, not counters. They can decrease: a rollback turns useful time into
//! recovery time, and the coordinators' clocks differ. Prometheus would take that for a reset.

use muster_client::v1;

use super::gauges::{Gauges, Metric};

/// The maximum number of pairs of a user and a team that have series.
const MAX_ACCOUNTS: usize = 1000;

const ACCOUNT_METRICS: [Metric<v1::UsageRow>; 4] = [
    (
        "muster_usage_devices",
        "Number of devices that the user's jobs hold for the team.",
        |row| row.num_devices as f64,
    ),
    (
        "muster_usage_device_seconds",
        "Total time for which the user's jobs have held devices for the team.",
        |row| row.device_s,
    ),
    (
        "muster_usage_useful_rank_seconds",
        "Total rank time spent on useful steps.",
        |row| row.useful_s,
    ),
    (
        "muster_usage_measured_rank_seconds",
        "Total rank time outside the queue, of the jobs that report their steps.",
        |row| row.measured_s,
    ),
];

const TEAM_METRICS: [Metric<v1::Team>; 3] = [
    (
        "muster_team_quota_devices",
        "Number of devices that the team is guaranteed.",
        |team| f64::from(team.quota),
    ),
    (
        "muster_team_cap_devices",
        "Maximum number of devices that the team may use.",
        |team| team.cap.map_or(f64::NAN, f64::from),
    ),
    (
        "muster_team_weight",
        "The team's weight in the fair share.",
        |team| team.weight,
    ),
];

pub(super) fn add_usage(gauges: &mut Gauges, usage: &v1::UsageReply) {
    let mut rows: Vec<&v1::UsageRow> = usage.rows.iter().collect();
    rows.sort_by(|a, b| b.recent_device_s.total_cmp(&a.recent_device_s));
    rows.truncate(MAX_ACCOUNTS);
    for (name, help, value) in ACCOUNT_METRICS {
        let values = rows
            .iter()
            .map(|row| (vec![row.team.clone(), row.user.clone()], value(row)));
        gauges.add(name, help, &["team", "user"], values);
    }
    let teams = usage.teams.iter().map(|(name, team)| (name.clone(), team));
    gauges.add_all(&["team"], &TEAM_METRICS, &teams.collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(team: &str, user: &str, num_devices: u64) -> v1::UsageRow {
        v1::UsageRow {
            team: team.to_owned(),
            user: user.to_owned(),
            num_devices,
            recent_device_s: num_devices as f64,
            ..Default::default()
        }
    }

    /// Returns the encoded series whose names start with `prefix`.
    fn series(usage: &v1::UsageReply, prefix: &str) -> Vec<String> {
        let mut gauges = Gauges::default();
        add_usage(&mut gauges, usage);
        let text = gauges.encode().unwrap();
        let lines = text.lines().filter_map(|line| line.strip_prefix(prefix));
        lines.map(str::to_owned).collect()
    }

    #[test]
    fn user_names_are_escaped_and_similar_labels_stay_apart() {
        let usage = v1::UsageReply {
            rows: vec![row("a", "bc", 1), row("ab", "c", 2), row("b", "\"x\\\n", 3)],
            ..Default::default()
        };
        let expected = [
            r#"{team="a",user="bc"} 1"#,
            r#"{team="ab",user="c"} 2"#,
            r#"{team="b",user="\"x\\\n"} 3"#,
        ];
        assert_eq!(series(&usage, "muster_usage_devices"), expected);
    }

    #[test]
    fn only_the_most_active_accounts_have_series() {
        let rows = (0..=MAX_ACCOUNTS as u64).map(|number| row("a", &number.to_string(), number));
        let usage = v1::UsageReply {
            rows: rows.collect(),
            ..Default::default()
        };
        let series = series(&usage, "muster_usage_devices");
        assert_eq!(series.len(), MAX_ACCOUNTS);
        assert_eq!(series[0], r#"{team="a",user="1"} 1"#);
    }

    #[test]
    fn team_without_a_cap_has_no_cap_series() {
        let team = v1::Team {
            quota: 4,
            weight: 0.5,
            ..Default::default()
        };
        let usage = v1::UsageReply {
            teams: [("a".to_owned(), team)].into(),
            ..Default::default()
        };
        let expected = [r#"quota_devices{team="a"} 4"#, r#"weight{team="a"} 0.5"#];
        assert_eq!(series(&usage, "muster_team_"), expected);
    }
}
