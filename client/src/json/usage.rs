//! The JSON view of device time and goodput, by team and by user.

use std::collections::BTreeMap;

use muster_proto::v1;
use serde_json::{Value, json};

/// Converts usage to JSON. `teams` has the totals of each team that is configured or has had a job.
/// `users` has one entry for each user and team.
#[must_use]
pub fn usage(usage: &v1::UsageReply) -> Value {
    let all_recent_s: f64 = usage.rows.iter().map(|row| row.recent_device_s).sum();
    let ratio = |part: f64, whole: f64| (whole > 0.0).then(|| part / whole);
    let entry = |row: &v1::UsageRow| {
        json!({
            "team": row.team,
            "jobs": row.num_jobs,
            "devices": row.num_devices,
            "device_hours": row.device_s / 3600.0,
            "recent_share": ratio(row.recent_device_s, all_recent_s),
            "useful_s": row.useful_s,
            "measured_s": row.measured_s,
            "goodput": ratio(row.useful_s, row.measured_s),
        })
    };
    let teams = team_totals(usage).into_iter().map(|(name, total)| {
        let team = usage.teams.get(name);
        let mut json = entry(&total);
        json["team"] = name.into();
        json["quota"] = json!(team.map(|team| team.quota));
        json["cap"] = json!(team.and_then(|team| team.cap));
        json["weight"] = json!(team.map(|team| team.weight));
        json
    });
    let users = usage.rows.iter().map(|row| {
        let mut json = entry(row);
        json["user"] = row.user.as_str().into();
        json
    });
    json!({
        "half_life_s": usage.half_life_ms as f64 / 1000.0,
        "teams": teams.collect::<Vec<_>>(),
        "users": users.collect::<Vec<_>>(),
    })
}

fn team_totals(usage: &v1::UsageReply) -> BTreeMap<&str, v1::UsageRow> {
    let configured = usage.teams.keys();
    let mut totals: BTreeMap<&str, v1::UsageRow> = configured
        .map(|name| (name.as_str(), v1::UsageRow::default()))
        .collect();
    for row in &usage.rows {
        let total = totals.entry(&row.team).or_default();
        total.num_jobs += row.num_jobs;
        total.num_devices += row.num_devices;
        total.device_s += row.device_s;
        total.recent_device_s += row.recent_device_s;
        total.useful_s += row.useful_s;
        total.measured_s += row.measured_s;
    }
    totals
}
