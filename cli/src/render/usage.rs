//! Formats the tables of `muster usage`.

use muster_client::json;
use muster_cluster::quantity::format_duration_ms;
use muster_proto::v1;
use serde_json::Value;

use crate::render::show::table;

/// The titles of the columns that both tables end with.
const TOTALS: [&str; 5] = ["JOBS", "DEVICES", "DEVICE-HOURS", "SHARE", "GOODPUT"];

/// Formats usage as a table of teams and a table of users.
pub(crate) fn usage(reply: &v1::UsageReply) -> String {
    if reply.rows.is_empty() && reply.teams.is_empty() {
        return "no usage yet; submit a job with `muster submit -- python train.py`".to_owned();
    }
    let usage = json::usage(reply);
    let mut parts = vec![usage_table(
        &usage["teams"],
        &["TEAM", "QUOTA", "CAP", "WEIGHT"],
    )];
    if !reply.rows.is_empty() {
        parts.push(usage_table(&usage["users"], &["USER", "TEAM"]));
    }
    parts.push(format!(
        "SHARE is the share of recent device time, which has a half-life of {}.",
        format_duration_ms(reply.half_life_ms)
    ));
    parts.join("\n\n")
}

/// Formats a table whose first columns are the fields named by `titles`.
fn usage_table(entries: &Value, titles: &[&str]) -> String {
    let row = |entry: &Value| {
        let first = titles
            .iter()
            .map(|title| cell(&entry[title.to_lowercase()]));
        let hours = entry["device_hours"].as_f64().unwrap_or_default();
        let totals = [
            cell(&entry["jobs"]),
            cell(&entry["devices"]),
            format!("{hours:.2}"),
            percent(&entry["recent_share"]),
            percent(&entry["goodput"]),
        ];
        first.chain(totals).collect()
    };
    let rows: Vec<Vec<String>> = entries.as_array().into_iter().flatten().map(row).collect();
    table(&[titles, &TOTALS].concat(), &rows)
}

fn cell(value: &Value) -> String {
    match (value.as_str(), value.as_f64()) {
        (Some(text), _) if !text.is_empty() => text.to_owned(),
        (_, Some(number)) => number.to_string(),
        _ => "-".to_owned(),
    }
}

fn percent(ratio: &Value) -> String {
    let text = ratio
        .as_f64()
        .map(|ratio| format!("{:.1} %", 100.0 * ratio));
    text.unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn teams_are_the_sums_of_their_users_and_user_names_stay_text() {
        let row = |user: &str, team: &str, hours: f64, useful_s, measured_s| v1::UsageRow {
            user: user.to_owned(),
            team: team.to_owned(),
            device_s: hours * 3600.0,
            recent_device_s: hours,
            useful_s,
            measured_s,
            num_devices: 2,
            num_jobs: 1,
        };
        let team = |quota, cap, weight| v1::Team {
            quota,
            cap,
            weight,
            members: Vec::new(),
        };
        let teams = [
            ("idle", team(0, None, 0.5)),
            ("vision", team(4, Some(6), 2.0)),
        ];
        let reply = v1::UsageReply {
            rows: vec![
                row("", "default", 2.0, 0.0, 0.0),
                row("ada", "vision", 1.0, 10.0, 10.0),
                row("b\nob", "vision", 5.0, 15.0, 30.0),
            ],
            teams: teams.map(|(name, team)| (name.to_owned(), team)).into(),
            half_life_ms: 86_400_000,
        };
        assert_eq!(
            usage(&reply),
            "TEAM     QUOTA  CAP  WEIGHT  JOBS  DEVICES  DEVICE-HOURS  SHARE   GOODPUT\n\
             default  -      -    -       1     2        2.00          25.0 %  -\n\
             idle     0      -    0.5     0     0        0.00          0.0 %   -\n\
             vision   4      6    2       2     4        6.00          75.0 %  62.5 %\n\
             \n\
             USER   TEAM     JOBS  DEVICES  DEVICE-HOURS  SHARE   GOODPUT\n\
             -      default  1     2        2.00          25.0 %  -\n\
             ada    vision   1     2        1.00          12.5 %  100.0 %\n\
             b\\nob  vision   1     2        5.00          62.5 %  50.0 %\n\
             \n\
             SHARE is the share of recent device time, which has a half-life of 1d."
        );
        assert!(usage(&v1::UsageReply::default()).contains("muster submit"));
    }
}
