//! Tests of the job and worker tables.

use super::*;

#[test]
fn columns_are_as_wide_as_their_widest_cell() {
    let rows = [
        vec!["a".to_owned(), "long cell".to_owned()],
        vec!["longer".to_owned(), "b".to_owned()],
    ];
    assert_eq!(
        table(&["X", "Y"], &rows),
        "X       Y\na       long cell\nlonger  b"
    );
}

#[test]
fn job_is_shown_with_its_ranks_checkpoints_and_membership_changes() {
    let file = |bytes| v1::FileRef {
        bytes,
        ..Default::default()
    };
    let view = v1::JobView {
        job: "digits".to_owned(),
        state: "running".to_owned(),
        step: 50,
        total_steps: 200,
        history: 1,
        generation: 2,
        world_size: 1,
        workers_min: 1,
        workers_max: 1,
        identity: "abc".to_owned(),
        owner: "ada".to_owned(),
        rank_time: Some(v1::RankTime {
            useful_s: 7.5,
            queued_s: 2.5,
            ..Default::default()
        }),
        ranks: vec![v1::RankView {
            worker: "a".to_owned(),
            pid: 77,
            state: "running".to_owned(),
            shards_end: 8,
            slow_in: "computing".to_owned(),
            slow_percent: 230,
            shard_us: 1_500,
            ..Default::default()
        }],
        distrusted: vec![v1::DistrustedView {
            worker: "b".to_owned(),
            reason: "rank 1 computed wrong results".to_owned(),
        }],
        manifests: vec![v1::Manifest {
            step: 25,
            files: vec![file(100), file(23)],
            arena_hash: "0123456789abcdef".to_owned(),
            folder: "/c".to_owned(),
            ..Default::default()
        }],
        ledger: vec![v1::LedgerView {
            generation: 2,
            history: 1,
            first_step: 25,
            world_size: 1,
            reason: "rank 1 is gone".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    assert_eq!(
        job(&view, 0),
        "job digits: running\n\
         step 50/200, ranks 1 of 1\n\
         submitted by ada\n\
         rank time 10.0 s: useful 75.0 % (7.5 s), queued 25.0 % (2.5 s)\n\
         worker b is excluded from the job: rank 1 computed wrong results\n\
         \n\
         RANK  WORKER  PID  STATE    SHARDS  COMPUTE  BLOCKING OTHERS\n\
         0     a       77   running  0..8    12.0 ms\n\
         rank 0 on a is a straggler: computing takes 2.3 times as long as on the other ranks\n\
         \n\
         CHECKPOINT  BYTES  HASH          FOLDER\n\
         25          123    0123456789ab  /c\n\
         \n\
         FROM STEP  RANKS  REASON\n\
         25         1      rank 1 is gone"
    );
}

#[test]
fn silent_worker_shows_the_time_since_its_last_heartbeat() {
    let node = v1::NodeView {
        worker: "a".to_owned(),
        num_devices: 2,
        num_busy: 1,
        host: "10.0.0.2".to_owned(),
        last_seen_ms_ago: 2_340,
        ..Default::default()
    };
    assert_eq!(
        nodes(&[node]),
        "WORKER  STATE             BUSY  HOST      NUMERICS  VERSION\n\
         a       silent for 2.3 s  1/2   10.0.0.2            unknown"
    );
}

#[test]
fn gpus_are_shown_with_their_jobs() {
    let view = |index, job: &str| v1::GpuView {
        gpu: Some(v1::Gpu {
            index,
            name: "NVIDIA H200".to_owned(),
            memory_bytes: 150_754_820_096,
            uuid: format!("GPU-{index}"),
            class: Some(v1::NumericsClass {
                gpu: "NVIDIA H200, driver 580".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        job: job.to_owned(),
    };
    let node = v1::NodeView {
        worker: "a".to_owned(),
        connected: true,
        num_devices: 1,
        host: "10.0.0.2".to_owned(),
        gpus: vec![view(0, "digits"), view(2, "")],
        version: Some(v1::Version {
            number: "0.4.0".to_owned(),
            commit: String::new(),
        }),
        ..Default::default()
    };
    assert_eq!(
        nodes(std::slice::from_ref(&node)),
        "WORKER  STATE      BUSY  HOST      NUMERICS  VERSION\n\
         a       connected  0/1   10.0.0.2            0.4.0\n\
         \n\
         WORKER  DEVICE  NAME         MEMORY    JOB\n\
         a       cuda:0  NVIDIA H200  150.8 GB  digits\n\
         a       cuda:2  NVIDIA H200  150.8 GB  free"
    );
}

#[test]
fn draining_and_drained_workers_are_distinguished() {
    let mut node = v1::NodeView {
        worker: "a".to_owned(),
        connected: true,
        draining: true,
        jobs: vec!["digits".to_owned()],
        ..Default::default()
    };
    let text = nodes(std::slice::from_ref(&node));
    assert!(text.contains("connected, draining"), "{text}");
    node.jobs.clear();
    let text = nodes(&[node]);
    assert!(text.contains("connected, drained"), "{text}");
}

#[test]
fn empty_list_suggests_a_command() {
    assert!(jobs(&[], 0, None).contains("muster submit"));
    assert!(nodes(&[]).contains("muster worker --join"));
}

#[test]
fn queued_job_shows_its_reason() {
    let view = v1::JobView {
        job: "digits".to_owned(),
        state: "queued".to_owned(),
        reason: "waiting for workers: 0 free, 2 needed".to_owned(),
        workers_min: 2,
        workers_max: 4,
        ..Default::default()
    };
    let text = jobs(&[view], 0, None);
    assert!(
        text.contains("0 of 2-4") && text.ends_with("waiting for workers: 0 free, 2 needed"),
        "{text}"
    );
}

/// Returns a running job with a rank limit, a waiting job and a held job.
fn jobs_of_two_teams() -> [v1::JobView; 3] {
    let job = |name: &str, state: &str, reason: &str, queue| v1::JobView {
        job: name.to_owned(),
        state: state.to_owned(),
        reason: reason.to_owned(),
        workers_min: 1,
        workers_max: 4,
        queue: Some(queue),
        ..Default::default()
    };
    let running = v1::QueueView {
        team: "vision".to_owned(),
        time_limit_ms: Some(7_200_000),
        run_ms: 725_000,
        rank_limit: Some(1),
        limit_reason: "team vision is at its cap".to_owned(),
        ..Default::default()
    };
    let waiting = v1::QueueView {
        team: "speech".to_owned(),
        priority: 5,
        position: Some(1),
        estimated_start_ms: Some(1_300_000),
        ..Default::default()
    };
    let held = v1::QueueView {
        team: "default".to_owned(),
        held: true,
        ..Default::default()
    };
    [
        job("a", "running", "", running),
        job("b", "queued", "0 free", waiting),
        job("c", "queued", "", held),
    ]
}

#[test]
fn queue_columns_come_between_the_loss_and_the_reason() {
    assert_eq!(
        jobs(&jobs_of_two_teams(), 1_000, None),
        "JOB  STATE    STEP  RANKS     LOSS  TEAM     PRIO  TIME    POS   START  REASON\n\
         a    running  0     0 of 1-4  -     vision   0     12m/2h  -     -      \
         at most 1 rank: team vision is at its cap\n\
         b    queued   0     0 of 1-4  -     speech   5     -       1     in 5m  0 free\n\
         c    queued   0     0 of 1-4  -     default  0     -       held  -"
    );
}

#[test]
fn reason_that_does_not_fit_the_terminal_goes_below_its_job() {
    let text = jobs(&jobs_of_two_teams(), 1_000, Some(80));
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[2], "    at most 1 rank: team vision is at its cap");
    assert!(lines[3].ends_with("in 5m  0 free"), "{text}");
    let reasons = ["one two three".to_owned()].into_iter();
    assert_eq!(
        add_reasons("JOB-NAME\na", reasons, 11),
        "JOB-NAME\na\n    one two\n    three"
    );
}

#[test]
fn labels_get_a_column_if_a_worker_has_any() {
    let labels = [("rack", "r1"), ("zone", "b")];
    let node = v1::NodeView {
        labels: labels.map(|(key, value)| (key.into(), value.into())).into(),
        ..Default::default()
    };
    let text = nodes(&[node]);
    assert!(
        text.contains("VERSION  LABELS\n") && text.ends_with("  rack=r1,zone=b"),
        "{text}"
    );
}

#[test]
fn failing_checkpoints_replace_the_age_of_the_last_one() {
    let mut view = v1::JobView {
        last_checkpoint: Some(v1::LastCheckpoint {
            step: 400,
            committed_ms: Some(10_000),
        }),
        ..Default::default()
    };
    let text = job(&view, 135);
    assert!(
        text.ends_with("\nlast checkpoint: step 400, 2m ago"),
        "{text}"
    );
    view.checkpoint_failure = Some(v1::CheckpointFailureView {
        message: "denied\n\u{1b}[2J".to_owned(),
        ..Default::default()
    });
    for text in [job(&view, 135), jobs(&[view], 135, None)] {
        assert!(text.ends_with(r" denied\n\u{1b}[2J"), "{text}");
    }
}

#[test]
fn finished_program_is_shown_without_ranks_memory_or_lists() {
    let change = r#"program.command changed from ["a", "1"] to ["a", "2"]"#;
    let world = |reason: &str| v1::LedgerView {
        world_size: 1,
        reason: reason.to_owned(),
        ..Default::default()
    };
    let view = v1::JobView {
        job: "a".to_owned(),
        state: "completed".to_owned(),
        step: 4,
        workers_min: 1,
        workers_max: 2,
        outcome: Some(v1::Finish {
            peak_memory_bytes: vec![5 << 20],
            ..Default::default()
        }),
        revisions: vec![v1::RevisionView {
            first_step: 1,
            last_step: 4,
            command: vec!["a".to_owned()],
            changes: vec![change.to_owned()],
            ..Default::default()
        }],
        ledger: vec![
            world(r#"job started; program.command was ["a", "1"] and is ["a", "2"] now"#),
            world("the program uses shards=8"),
        ],
        ..Default::default()
    };
    assert_eq!(
        job(&view, 0),
        "job a: completed\n\
         step 4\n\
         \n\
         REVISION  STEPS  CODE  COMMAND OR CHANGES\n\
         1         1..4   -     the command changed from `1` to `2`; a\n\
         \n\
         FROM STEP  RANKS  REASON\n\
         0          1      job started"
    );
    assert!(!jobs(&[view], 0, None).contains(" of "));
}
