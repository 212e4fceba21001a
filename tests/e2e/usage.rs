//! The views of the queue on a real cluster: `ps`, `show`, `muster usage`, and the dashboard's
//! usage route and metrics.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Failpoints, Sandbox, eventually};
use serde_json::{Value, json};

use crate::dashboard::http_get;
use crate::up::LocalCluster;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn waiting_jobs_are_listed_by_position_and_usage_is_charged_to_the_team() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let (name, value) = failpoints.env_var();
    let mut muster = sandbox.muster();
    muster.env(name, value);
    let up = LocalCluster::start_with_command(muster, &sandbox, &[]);
    let url = up.ready["dashboard"].as_str().unwrap();
    assert!(up.run_ok(&["usage"]).starts_with("no usage yet"));
    let submit = |settings: &str| {
        let settings = settings
            .split(' ')
            .chain(["train.steps=30", "workers.min=2"]);
        let mut arguments = vec!["submit", "small.toml"];
        arguments.extend(settings.flat_map(|setting| ["--set", setting]));
        let _ = up.run_ok(&arguments);
    };
    let pause = failpoints.pause_at(0, 25);
    submit("name=first queue.team=vision queue.priority=9 queue.time_limit=1h");
    let paused_rank = pause.wait("some steps", TIMEOUT);
    submit("name=later queue.team=speech queue.hold=true");
    submit("name=low queue.team=speech");
    submit("name=high queue.team=speech queue.priority=5");

    eventually(TIMEOUT, "the positions", || {
        let positions = ["high", "low"].map(|job| up.show(job)["position"].as_u64());
        (positions == [Some(1), Some(2)]).then_some(())
    });
    let ps = up.run_ok(&["ps"]);
    let names: Vec<&str> = ps.lines().flat_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, ["JOB", "first", "high", "low", "later"], "{ps}");
    let header: Vec<&str> = ps.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(
        header[5..],
        ["TEAM", "PRIO", "TIME", "POS", "START", "REASON"]
    );
    let high = up.run_ok(&["show", "high"]);
    // The estimate is the time limit of `first`, or "soon" once that job's speed is known.
    let details = "team speech, priority 5\nposition 1 in the queue, estimated to start";
    let has_estimate = |when| high.contains(&format!("{details} {when}"));
    assert!(has_estimate("in ") || has_estimate("soon"), "{high}");
    let metrics = http_get(url, "/metrics");
    let user = up.show("first")["owner"].clone();
    for series in [
        r#"muster_job_priority{job="high",muster_job="high"} 5"#.to_owned(),
        r#"muster_job_queue_position{job="low",muster_job="low"} 2"#.to_owned(),
        format!(r#"muster_usage_devices{{team="vision",user={user}}} 2"#),
    ] {
        assert!(metrics.contains(&series), "{series}\n{metrics}");
    }

    for job in ["high", "low"] {
        let _ = up.run_ok(&["cancel", job]);
    }
    drop(paused_rank);
    let _ = up.run_ok(&["wait", "first"]);
    let usage: Value = serde_json::from_str(&up.run_ok(&["usage", "--json"])).unwrap();
    let speech = &usage["teams"][0];
    let vision = &usage["teams"][1];
    let totals = |team: &Value| json!([team["team"], team["jobs"], team["recent_share"]]);
    assert_eq!(totals(speech), json!(["speech", 1, 0.0]));
    assert_eq!(totals(vision), json!(["vision", 0, 1.0]));
    assert!(vision["device_hours"].as_f64().unwrap() > 0.0, "{usage}");
    let goodput = vision["goodput"].as_f64().unwrap();
    assert!(goodput > 0.0 && goodput <= 1.0, "{usage}");
    let response = http_get(url, "/api/usage");
    let served: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(served["teams"][1]["goodput"], goodput);
    up.interrupt();
}
