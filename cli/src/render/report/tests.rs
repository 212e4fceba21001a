//! Tests of the event lines and the final summary.
//!
//! `arena_hash` is the hash of all parameters, and `trace` is the hash of the samples read.

use super::*;
use crate::render::resources::peak_memory;

#[test]
fn summary_shows_the_final_state_and_results() {
    let json = r#"{"time":1.0,"job":"digits","history":1,"event":"finished","state":"interrupted","step":100,
        "steps_run":110,"arena_hash":"0123456789abcdef","optimizer_hash":"","trace":"fedcba9876543210",
        "metrics":{"accuracy":0.975,"loss":0.1},"goodput":0.9,
        "rank_time":{"useful_s":3.6,"healing_s":0.3,"waiting_for_world_s":0.1,"waiting_for_checkpoint_s":0.0,
        "data_s":0.0,"queued_s":0.0},"wall_s":2.0,"reason":"","path":"/c"}"#;
    let event: Event = serde_json::from_str(json).unwrap();
    let mut formatter = EventFormatter {
        num_lost: 1,
        last_evaluated_step: Some(100),
        ..EventFormatter::with_classes(0)
    };
    let text = formatter.lines(&event).join("\n");
    assert_eq!(
        text,
        "digits interrupted at step 100\n\
         validation  accuracy 97.50 %, loss 0.1000\n\
         time        2.0 s, 110 steps run, 55 steps/s, 1 rank lost\n\
         rank time   4.0 s: useful 90.0 % (3.6 s), recovery 7.5 % (0.3 s), \
         starting ranks 2.5 % (0.1 s)\n\
         hashes      parameters 0123456789ab, samples fedcba987654\n\
         checkpoint  /c\n\
         run the same command to resume"
    );
}

#[test]
fn peak_memory_is_listed_per_rank_or_as_a_range() {
    let mib = |sizes: &[u64]| peak_memory(&sizes.iter().map(|size| size << 20).collect::<Vec<_>>());
    assert_eq!(mib(&[101, 99]), "peak 101, 99 MiB per rank");
    let many = [7, 5, 9, 6, 6, 6, 6, 6, 6];
    assert_eq!(mib(&many), "peak 5 to 9 MiB across 9 ranks");
}

/// Returns the last event of a job of five steps.
fn completed(steps_run: u64) -> Event {
    event(&format!(
        r#""event":"finished","state":"completed","step":5,"steps_run":{steps_run},"arena_hash":"",
        "optimizer_hash":"","trace":"","metrics":{{}},"goodput":1.0,"wall_s":1.0,"reason":"","path":"",
        "peak_memory_bytes":[4194304],"rank_time":{{"useful_s":1.0,"healing_s":0.0,"waiting_for_world_s":0.0,
        "waiting_for_checkpoint_s":0.0,"data_s":0.0,"queued_s":0.0}}"#
    ))
}

#[test]
fn summary_of_a_rerun_does_not_repeat_that_training_had_finished() {
    for from_step in [0, 3, 5] {
        let mut formatter = EventFormatter::for_attached_program();
        let submitted = format!(r#""event":"submitted","from_step":{from_step},"workers":1"#);
        formatter.lines(&event(&submitted));
        let lines = formatter.lines(&completed(5 - from_step));
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].contains("completed at step 5"), "{lines:?}");
    }
}

#[test]
fn only_a_built_in_model_has_details_in_its_summary() {
    let mut finished = completed(5);
    if let EventKind::Finished {
        arena_hash, path, ..
    } = &mut finished.what
    {
        "abc".clone_into(arena_hash);
        "/c".clone_into(path);
    }
    for formatter in [
        EventFormatter::default(),
        EventFormatter::for_attached_program(),
    ] {
        assert_eq!(
            formatter.summary(&finished),
            ["digits completed at step 5 (1.0 s); details: muster show digits"]
        );
    }
    let built_in = EventFormatter::with_classes(2).summary(&finished);
    assert!(built_in.contains(&"memory      peak 4 MiB per rank".to_owned()));
}

/// Builds an event from these JSON fields.
fn event(fields: &str) -> Event {
    let json = format!(r#"{{"time":1.0,"job":"digits","history":1,{fields}}}"#);
    serde_json::from_str(&json).unwrap()
}

/// Returns the JSON fields of a step event.
fn step(number: u64) -> String {
    format!(
        r#""event":"step","step":{number},"loss":1.0,"metrics":{{}},"samples_per_s":1.0,"learning_rate":1.0,
        "grad_norm":1.0,"generation":1,"total_steps":99,"wall_ms":1.0,"contribute_ms":1.0,"reduce_ms":1.0,
        "update_ms":1.0"#
    )
}

/// Returns the line printed for the event with these fields.
fn event_line(fields: &str) -> Option<String> {
    EventFormatter::default().lines(&event(fields)).pop()
}

#[test]
fn notable_events_get_one_line_each() {
    for (fields, text) in [
        (
            r#""event":"submitted","from_step":75,"workers":2"#,
            "resuming from step 75",
        ),
        (
            r#""event":"generation","generation":1,"world_size":1,"from_step":0,"reason":"job started""#,
            "running on 1 rank",
        ),
        (
            r#""event":"generation","generation":2,"world_size":3,"from_step":50,"reason":"worker-1 joined at step 50""#,
            "worker-1 joined at step 50 (now 3 ranks)",
        ),
        (
            r#""event":"evaluated","step":50,"metrics":{"loss":0.25,"accuracy":0.5}"#,
            "step 50: validation accuracy 50.00 %, loss 0.2500",
        ),
        (
            r#""event":"lost","rank":1,"worker":"worker-1","reason":"signal 9""#,
            "lost rank 1 on worker-1: signal 9",
        ),
        (
            r#""event":"distrusted","worker":"worker-1","reason":"wrong results""#,
            "worker worker-1 is excluded from the job: wrong results",
        ),
        (
            r#""event":"damaged","step":25,"reason":"params is truncated""#,
            "the checkpoint of step 25 is corrupt: params is truncated",
        ),
        (
            r#""event":"unwritten","step":25,"rank":1,"worker":"worker-2","reason":"disk full""#,
            "step 25: checkpoint failed because rank 1 on worker-2 cannot write its files: \
             disk full",
        ),
    ] {
        assert_eq!(event_line(fields).as_deref(), Some(text));
    }
}

#[test]
fn lost_program_is_one_line_unless_the_job_rolls_back() {
    let world = |size: u32| event(&world(size, "a"));
    let lost = || event(r#""event":"lost","rank":1,"worker":"worker-1","reason":"signal 9""#);
    let rollback = Event {
        history: 9,
        ..world(1)
    };
    let mut formatter = EventFormatter::for_attached_program();
    let events = [world(2), lost(), world(1), world(2), lost(), rollback];
    assert_eq!(
        events.map(|event| formatter.lines(&event).len()),
        [1, 1, 0, 1, 1, 1]
    );
}

#[test]
fn new_checkpoint_is_reported_even_while_a_resume_is_withheld() {
    let mut formatter = EventFormatter {
        withheld: Some(vec!["resuming from step 4".to_owned()]),
        from_step: 4,
        ..EventFormatter::for_attached_program()
    };
    let mut lines = |step: u64| {
        let json = format!(
            r#"{{"time":1.0,"job":"a","history":1,"event":"checkpoint","step":{step},"path":"",
            "bytes":1,"manifest_hash":""}}"#
        );
        formatter.lines(&serde_json::from_str(&json).unwrap())
    };
    assert_eq!(lines(4), [""; 0]);
    assert_eq!(lines(5), ["step 5: checkpoint saved"]);
}

#[test]
fn submission_from_step_zero_prints_nothing() {
    assert_eq!(
        event_line(r#""event":"submitted","from_step":0,"workers":2"#),
        None
    );
}

#[test]
fn skipped_steps_are_counted() {
    let lines = |skipped: u64| {
        let json = format!(
            r#"{{"time":1.0,"job":"digits","history":1,"event":"finished","state":"completed","step":9,
            "steps_run":9,"steps_skipped":{skipped},"arena_hash":"","optimizer_hash":"","trace":"",
            "metrics":{{}},"goodput":1.0,"wall_s":1.0,"reason":"","path":""}}"#
        );
        EventFormatter::with_classes(0).lines(&serde_json::from_str(&json).unwrap())
    };
    assert_eq!(lines(0).len(), 2);
    assert_eq!(lines(1)[2], "skipped     1 update");
    assert_eq!(lines(2)[2], "skipped     2 updates");
}

#[test]
fn failed_run_shows_only_the_reason_and_time() {
    let json = r#"{"time":1.0,"job":"digits","history":1,"event":"finished","state":"failed","step":3,
        "steps_run":3,"arena_hash":"","optimizer_hash":"","trace":"","metrics":{},"goodput":1.0,
        "wall_s":0.0,"reason":"the loss is not finite","path":""}"#;
    let lines = EventFormatter::with_classes(0).lines(&serde_json::from_str(json).unwrap());
    assert_eq!(
        lines[0],
        "digits failed after step 3: the loss is not finite"
    );
    assert_eq!(
        lines.len(),
        2,
        "expected no hashes, checkpoint or advice: {lines:#?}"
    );
}

#[test]
fn earlier_evaluation_is_shown_with_its_step() {
    let mut formatter = EventFormatter::with_classes(0);
    let mut lines = |fields: &str| formatter.lines(&event(fields));
    lines(r#""event":"evaluated","step":50,"metrics":{"accuracy":0.86}"#);
    let summary = lines(
        r#""event":"finished","state":"interrupted","step":85,"steps_run":85,"arena_hash":"",
        "optimizer_hash":"","trace":"","metrics":{"accuracy":0.86},"goodput":1.0,"wall_s":1.0,"reason":"",
        "path":"""#,
    );
    assert_eq!(summary[0], "digits interrupted at step 85");
    assert_eq!(summary[1], "validation  accuracy 86.00 %, at step 50");
}

#[test]
fn failure_to_learn_is_reported_only_for_completed_runs() {
    let has_warning = |state: &str, loss: f64| {
        let json = format!(
            r#"{{"time":1.0,"job":"digits","history":1,"event":"finished","state":"{state}","step":9,
            "steps_run":9,"arena_hash":"","optimizer_hash":"","trace":"","metrics":{{"loss":{loss}}},
            "goodput":1.0,"wall_s":1.0,"reason":"","path":""}}"#
        );
        let lines = EventFormatter::with_classes(10).lines(&serde_json::from_str(&json).unwrap());
        lines
            .iter()
            .any(|line| line.starts_with("warning     the model learned nothing"))
    };
    assert!(has_warning("completed", 2.31));
    assert!(!has_warning("completed", 0.1) && !has_warning("interrupted", 2.31));
}

#[test]
fn run_that_fails_after_its_last_checkpoint_shows_both_steps() {
    let mut formatter = EventFormatter::with_classes(0);
    let mut lines = |fields: &str| formatter.lines(&event(fields));
    lines(&step(12));
    let summary = lines(
        r#""event":"finished","state":"failed","step":10,"steps_run":12,"arena_hash":"",
        "optimizer_hash":"","trace":"","metrics":{},"goodput":1.0,"wall_s":1.0,"reason":"NaN","path":"/c""#,
    );
    assert_eq!(summary[0], "digits failed after step 12: NaN");
    assert_eq!(summary.last().unwrap(), "checkpoint  /c (step 10)");
}

#[test]
fn resubmission_resets_progress_and_lost_ranks() {
    let mut formatter = EventFormatter::with_classes(0);
    let mut lines = |fields: &str| formatter.lines(&event(fields));
    lines(&step(99));
    lines(r#""event":"lost","rank":0,"worker":"a","reason":"it was killed""#);
    lines(r#""event":"submitted","from_step":0"#);
    let summary = lines(
        r#""event":"finished","state":"cancelled","step":0,"steps_run":0,"arena_hash":"",
        "optimizer_hash":"","trace":"","metrics":{},"goodput":1.0,"wall_s":1.0,"reason":"","path":"""#,
    );
    assert_eq!(summary[0], "digits cancelled at step 0");
    assert!(!summary.concat().contains("lost"), "{summary:#?}");
}

#[test]
fn program_reports_restarts_but_not_its_first_start() {
    let lines = |generation: u64| {
        EventFormatter::for_program().lines(&event(&format!(
            r#""event":"generation","generation":{generation},"world_size":2,"from_step":0,"reason":"why""#
        )))
    };
    assert!(lines(1).is_empty());
    assert_eq!(lines(2), ["why (now 2 ranks)"]);
}

#[test]
fn spike_is_printed_again_only_for_other_samples_or_a_far_higher_loss() {
    let mut formatter = EventFormatter::default();
    let mut print = |loss: u32, samples: [u64; 2]| {
        let fields = format!(
            r#""event":"spike","step":9,"reason":"high","skipped":false,"num_shards":1,
            "shards":[{{"shard":0,"loss":{loss},"num_samples":2,"samples":{samples:?}}}]"#
        );
        formatter.lines(&event(&fields)).concat()
    };
    let warning = "warning: spike at step 9: high";
    assert_eq!(print(50, [1, 7]), warning);
    assert!(print(60, [7, 2]).starts_with("further spikes"));
    assert_eq!(print(40, [3, 7]), "");
    assert_eq!(print(50, [2, 3]), warning);
    assert_eq!(print(5000, [4, 7]), warning);
}

/// Returns the JSON fields of the event for a new world.
fn world(size: u32, reason: &str) -> String {
    format!(
        r#""event":"generation","generation":2,"world_size":{size},"from_step":5,"reason":{reason:?}"#
    )
}

/// Returns the messages for the events with these fields.
fn messages(mut formatter: EventFormatter, events: &[&str]) -> Vec<String> {
    let lines = |fields: &&str| formatter.message_lines(&event(fields));
    events.iter().flat_map(lines).collect()
}

#[test]
fn resume_and_loss_are_reported_once() {
    let events = [
        r#""event":"submitted","from_step":5"#,
        &world(2, "resuming from the checkpoint at step 5"),
        r#""event":"lost","rank":1,"worker":"b","reason":"signal 9""#,
        &world(1, "rank 1 on b failed (signal 9); resuming at step 7"),
        &world(1, "resuming from the checkpoint at step 5"),
    ];
    assert_eq!(
        messages(EventFormatter::default(), &events),
        [
            "resuming from step 5",
            "running on 2 ranks",
            "lost rank 1 on b: signal 9",
            "resuming at step 7 (now 1 rank)",
            "resuming from the checkpoint at step 5",
        ]
    );
}

#[test]
fn programs_own_settings_need_no_line() {
    let events = [
        &world(2, "job started")[..],
        &world(2, "the program uses shards=8, seed=6312"),
    ];
    let lines = messages(EventFormatter::for_attached_program(), &events);
    assert_eq!(lines, ["running on 2 ranks"]);
}

#[test]
fn slow_first_step_gets_one_line_until_it_looks_like_a_hang() {
    let reason = "step 1 is stalled: rank 0 on a has been computing shard 0 for long";
    let stalled = |seconds: u64| {
        format!(r#""event":"stalled","step":1,"stalled_s":{seconds},"reason":"{reason}""#)
    };
    let events = [
        &stalled(10)[..],
        &stalled(30),
        &stalled(810),
        &step(1),
        &stalled(10),
    ];
    let stall = format!("{reason}; details: muster stacks digits");
    assert_eq!(
        messages(EventFormatter::default(), &events),
        [
            "the first step is still running after 10 s; details: muster stacks digits",
            &stall,
            &stall,
        ]
    );
}

#[test]
fn job_that_is_cancelled_in_the_queue_says_so() {
    let cancelled = r#""event":"finished","state":"cancelled","step":0,"steps_run":0,"arena_hash":"",
        "optimizer_hash":"","trace":"","metrics":{},"goodput":0.0,"wall_s":1.0,
        "reason":"it had no world","path":"""#;
    let lines = messages(EventFormatter::default(), &[cancelled]).concat();
    let expected = "digits cancelled: it was waiting in the queue";
    assert!(lines.starts_with(expected), "{lines}");
}
