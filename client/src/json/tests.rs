//! Tests of the JSON for jobs, workers and worlds. Void steps are those that were rolled back, and
//! a distrusted worker is one that produced incorrect results.

use super::*;

#[test]
fn job_json_is_complete_and_untruncated() {
    let view = v1::JobView {
        owner: "ada".to_owned(),
        rank_time: Some(v1::RankTime {
            useful_s: 7.5,
            queued_s: 2.5,
            ..Default::default()
        }),
        ranks: vec![v1::RankView {
            shards_end: 8,
            slow_in: "computing".to_owned(),
            slow_percent: 230,
            shard_us: 1_500,
            ..Default::default()
        }],
        distrusted: vec![v1::DistrustedView {
            worker: "b".to_owned(),
            reason: "rank 1 produces incorrect results".to_owned(),
        }],
        manifests: vec![v1::Manifest {
            arena_hash: "0123456789abcdef".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let job = job(&view);
    assert_eq!(job["owner"], "ada");
    assert_eq!(job["checkpoints"][0]["arena_hash"], "0123456789abcdef");
    assert_eq!(job["ranks"][0]["shards"], json!([0, 8]));
    assert_eq!(job["goodput"], 0.75);
    let slow = json!({ "in": "computing", "percent": 230 });
    assert_eq!(job["ranks"][0]["slow"], slow);
    assert_eq!(job["ranks"][0]["shard_us"], 1_500);
    assert_eq!(job["distrusted"][0]["worker"], "b");
}

#[test]
fn worker_json_lists_jobs_and_gpu_assignments() {
    let view = |index, job: &str| v1::GpuView {
        gpu: Some(v1::Gpu {
            index,
            name: "NVIDIA H200".to_owned(),
            class: Some(v1::NumericsClass {
                gpu: "NVIDIA H200, driver 580".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        job: job.to_owned(),
    };
    let node = node(&v1::NodeView {
        jobs: vec!["digits".to_owned()],
        gpus: vec![view(0, "digits"), view(2, "")],
        ..Default::default()
    });
    assert_eq!(node["jobs"], json!(["digits"]));
    assert_eq!(node["gpus"][0]["job"], "digits");
    assert_eq!(node["gpus"][1]["job"], Value::Null);
    assert_eq!(node["gpus"][1]["index"], 2);
    assert_eq!(node["gpus"][0]["class"], "NVIDIA H200, driver 580");
}

#[test]
fn world_json_separates_effective_and_void_steps() {
    let record = v1::WorldRecord {
        history: 1,
        generation: 2,
        first_step: 3,
        ..Default::default()
    };
    let span = Span {
        first: 3,
        counts_to: 5,
        last: 9,
        is_void: true,
    };
    let world = world(&record, span);
    assert_eq!(
        (&world["steps"], &world["void"], &world["applied_again"]),
        (&json!([3, 5]), &json!([5, 9]), &Value::Null)
    );
}

#[test]
fn queue_fields_are_null_when_they_are_unknown() {
    let expected = json!({
        "priority": -5, "team": "vision", "position": 2, "estimated_start": 90, "held": false,
        "time_limit_s": 1.5, "run_time_s": 0.25, "array": "sweep", "rank_limit": 3,
        "limit_reason": "the team is at its cap",
    });
    let queue = v1::QueueView {
        removed_failure: String::new(),
        resources: None,
        priority: -5,
        team: "vision".to_owned(),
        position: Some(2),
        estimated_start_ms: Some(90_400),
        held: false,
        time_limit_ms: Some(1_500),
        run_ms: 250,
        resumed_run_ms: 0,
        array: "sweep".to_owned(),
        rank_limit: Some(3),
        limit_reason: "the team is at its cap".to_owned(),
    };
    let [known, unset, of_older_build] =
        [Some(queue), Some(Default::default()), None].map(|queue| {
            job(&v1::JobView {
                queue,
                ..Default::default()
            })
        });
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&known[name], value, "{name}");
        assert_eq!(of_older_build.get(name), Some(&Value::Null), "{name}");
        let has_default = ["priority", "held", "run_time_s"].contains(&name.as_str());
        assert_eq!(unset[name].is_null(), !has_default, "{name}");
    }
}
