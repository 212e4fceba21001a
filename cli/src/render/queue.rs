//! The queue's part of `ps`, `top` and `show`: the order of jobs, their scheduling details, and
//! their use of GPUs. Jobs are given as JSON summaries, the form in which `top` receives them.

use muster_client::reasons;
use muster_cluster::policy::DEFAULT_TEAM;
use muster_cluster::quantity::format_duration_ms;
use muster_cluster::text::format_count;
use muster_proto::{JobState, v1};
use serde_json::Value;

use super::gpu_use;

/// A column of the job list.
#[derive(Debug)]
pub(crate) struct Column {
    pub(crate) title: &'static str,
    /// One cell per job.
    pub(crate) cells: Vec<String>,
}

/// Returns a key that sorts running jobs first, then queued jobs by their position, then finished
/// jobs, newest first. Queued jobs without a position follow the others, oldest first.
pub(crate) fn sort_key(job: &Value) -> SortKey {
    let text = |key: &str| job[key].as_str().unwrap_or_default();
    let submitted_ms = job["submitted_ms"].as_u64().unwrap_or_default();
    sort_key_from(
        text("job"),
        text("state"),
        submitted_ms,
        job["position"].as_u64(),
    )
}

/// Like [`sort_key`], without converting the job to JSON.
pub(crate) fn sort_key_of_view(job: &v1::JobView) -> SortKey {
    let position = job.queue.as_ref().and_then(|queue| queue.position);
    sort_key_from(
        &job.job,
        &job.state,
        job.submitted_ms,
        position.map(u64::from),
    )
}

/// A job's group, position in the queue, age and name.
type SortKey = (u8, u64, u64, String);

fn sort_key_from(name: &str, state: &str, submitted_ms: u64, position: Option<u64>) -> SortKey {
    let (group, age) = match JobState::parse(state) {
        Some(JobState::Running | JobState::Stopping) => (0, submitted_ms),
        Some(JobState::Queued) => (1, submitted_ms),
        _ => (2, u64::MAX - submitted_ms),
    };
    (group, position.unwrap_or(u64::MAX), age, name.to_owned())
}

/// Returns the columns in which at least one job differs from the default, so that unused features
/// take no room. `now_s` is in seconds since the Unix epoch.
pub(crate) fn columns(jobs: &[Value], now_s: u64) -> Vec<Column> {
    let column = |title, default: &str, cell: &dyn Fn(&Value) -> Option<String>| {
        let cell = |job: &Value| cell(job).unwrap_or_else(|| default.to_owned());
        let cells: Vec<String> = jobs.iter().map(cell).collect();
        let is_used = cells.iter().any(|cell| cell != default);
        is_used.then_some(Column { title, cells })
    };
    let columns = [
        column("GPU", "-", &gpu_use::utilization),
        column("GPU-MEM", "-", &gpu_use::memory),
        column("TEAM", DEFAULT_TEAM, &team),
        column("PRIO", "0", &priority),
        column("TIME", "-", &|job| {
            time_used(job).map(|(used, limit)| format!("{used}/{limit}"))
        }),
        column("POS", "-", &|job| {
            if job["held"] == true {
                Some("held".to_owned())
            } else {
                position(job)
            }
        }),
        column("START", "-", &|job| start(job, now_s)),
    ];
    columns.into_iter().flatten().collect()
}

/// Returns the reason for a job's state, the reason for its rank limit, and the failure of its
/// checkpoints.
pub(crate) fn reason(job: &Value) -> String {
    let reason = job["reason"].as_str().filter(|reason| !reason.is_empty());
    let failure = job["checkpoint_failure"]["message"].as_str();
    let parts = [
        reason.map(reasons::plain),
        rank_limit(job),
        failure.map(str::to_owned),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Returns the lines that `show` prints about a job's scheduling and GPUs. Defaults are omitted.
pub(crate) fn details(job: &Value, now_s: u64) -> Vec<String> {
    let settings = [
        team(job).map(|team| format!("team {team}")),
        priority(job).map(|priority| format!("priority {priority}")),
        job["array"].as_str().map(|array| format!("array {array}")),
        time_used(job).map(|(used, limit)| format!("time limit {limit} ({used} used)")),
    ];
    let place = [
        (job["held"] == true).then(|| "held until `muster release`".to_owned()),
        position(job).map(|position| format!("position {position} in the queue")),
        start(job, now_s).map(|start| format!("estimated to start {start}")),
        rank_limit(job),
    ];
    let idle_s = job["gpu_use"]["idle_s"]
        .as_f64()
        .filter(|idle_s| *idle_s >= 1.0);
    let gpus = [
        job["gpu_use"]["gpus"]
            .as_u64()
            .map(|num| format_count(num, "GPU")),
        gpu_use::utilization(job).map(|utilization| format!("utilization {utilization}")),
        gpu_use::memory(job).map(|memory| format!("memory {memory}")),
        idle_s.map(|idle_s| format!("idle for {}", short_duration(idle_s as u64))),
    ];
    let lines = [settings, place, gpus].into_iter();
    lines
        .map(|parts| parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
        .filter(|line| !line.is_empty())
        .collect()
}

/// Returns the current time in seconds since the Unix epoch.
pub(crate) fn now_s() -> u64 {
    let elapsed = std::time::UNIX_EPOCH.elapsed();
    elapsed.unwrap_or_default().as_secs()
}

fn team(job: &Value) -> Option<String> {
    let team = job["team"].as_str().filter(|team| *team != DEFAULT_TEAM)?;
    Some(team.to_owned())
}

fn priority(job: &Value) -> Option<String> {
    let priority = job["priority"].as_i64().filter(|priority| *priority != 0)?;
    Some(priority.to_string())
}

fn position(job: &Value) -> Option<String> {
    Some(job["position"].as_u64()?.to_string())
}

/// Returns the running time and the time limit of a job that has one.
fn time_used(job: &Value) -> Option<(String, String)> {
    let limit_ms = (job["time_limit_s"].as_f64()? * 1000.0).round() as u64;
    let used_s = job["run_time_s"].as_f64()? as u64;
    Some((short_duration(used_s), format_duration_ms(limit_ms)))
}

fn start(job: &Value, now_s: u64) -> Option<String> {
    Some(
        match job["estimated_start"].as_u64()?.saturating_sub(now_s) {
            0 => "soon".to_owned(),
            wait_s => format!("in {}", short_duration(wait_s)),
        },
    )
}

fn rank_limit(job: &Value) -> Option<String> {
    let ranks = format_count(job["rank_limit"].as_u64()?, "rank");
    Some(match job["limit_reason"].as_str() {
        Some(reason) => format!("at most {ranks}: {reason}"),
        None => format!("at most {ranks}"),
    })
}

/// Formats a duration, rounded down to seconds below a minute, to minutes below a day, and
/// otherwise to hours.
pub(super) fn short_duration(seconds: u64) -> String {
    let unit_s = match seconds {
        ..60 => 1,
        60..86_400 => 60,
        86_400.. => 3_600,
    };
    format_duration_ms((seconds - seconds % unit_s).saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn queued_jobs_sort_by_position_and_then_by_age() {
        let job = |name: &str, state: &str, submitted_ms: u64, position: Option<u32>| {
            json!({
                "job": name, "state": state, "submitted_ms": submitted_ms, "position": position,
            })
        };
        let mut jobs = [
            job("a", "completed", 1, None),
            job("b", "queued", 5, None),
            job("c", "failed", 4, None),
            job("d", "queued", 3, None),
            job("e", "running", 6, None),
            job("f", "stopping", 2, None),
            job("g", "queued", 3, None),
            job("h", "queued", 7, Some(10)),
            job("i", "queued", 8, Some(2)),
        ];
        jobs.sort_by_key(sort_key);
        let names: String = jobs.iter().filter_map(|job| job["job"].as_str()).collect();
        assert_eq!(names, "feihdgbca");
    }

    #[test]
    fn default_settings_add_no_columns_and_no_details() {
        let jobs = [
            json!({ "team": "default", "priority": 0, "held": false, "run_time_s": 9.0 }),
            json!({ "job": "of-an-older-coordinator" }),
        ];
        assert!(columns(&jobs, 0).is_empty());
        assert!(jobs.iter().all(|job| details(job, 0).is_empty()));
    }

    #[test]
    fn details_name_every_setting() {
        let job = json!({
            "team": "vision", "priority": -3, "array": "sweep", "time_limit_s": 7200.0,
            "run_time_s": 754.2, "position": 2, "estimated_start": 1_045,
        });
        let expected = [
            "team vision, priority -3, array sweep, time limit 2h (12m used)",
            "position 2 in the queue, estimated to start in 45s",
        ];
        assert_eq!(details(&job, 1_000), expected);
        assert_eq!(start(&job, 2_000).as_deref(), Some("soon"));
    }

    #[test]
    fn longer_durations_have_coarser_units() {
        let durations = [0, 59, 119, 3_725, 90_061].map(short_duration);
        assert_eq!(durations, ["0s", "59s", "1m", "1h2m", "1d1h"]);
    }
}
