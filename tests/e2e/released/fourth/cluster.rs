//! A cluster with compressed events, stored outputs, a rewind and a fork.

use std::fs;

use flate2::Crc;
use muster_tests::Cluster;

use super::{forked_job, rewound_job};
use crate::released::{
    FOURTH_RELEASE, RECORDED_ADDRESS, RECORDED_DIR, UnpackedRecording, assert_includes, json_lines,
    open_coordinator, recorded_json,
};

const JOB_FILE: &str = "model/job.toml";

fn unpack() -> UnpackedRecording {
    UnpackedRecording::from_archive(FOURTH_RELEASE, "cluster.tar.gz")
}

fn open() -> Cluster {
    open_coordinator("coordinator", RECORDED_ADDRESS)
}

#[test]
fn compressed_events_are_read_whole_and_verify_the_ledger() {
    let _unpacked = unpack();
    let cluster = open();
    let recorded = &recorded_json(FOURTH_RELEASE, "cluster.json")["long"];
    assert!(cluster.data().join("events/long.compressed").is_dir());
    let events = cluster.run_ok(&["logs", "long", "--events"]);
    assert_eq!(events.len(), recorded["num_bytes"]);
    let mut checksum = Crc::new();
    checksum.update(events.as_bytes());
    assert_eq!(checksum.sum(), recorded["crc32"]);
    let ledger = json_lines(&cluster.run_ok(&["ledger", "long", "--verify", "--json"]));
    assert_includes(&ledger.into(), &recorded["ledger"]);
}

#[test]
fn stored_outputs_are_downloaded_without_their_worker() {
    let _unpacked = unpack();
    fs::remove_dir_all(format!("{RECORDED_DIR}/work")).unwrap();
    let cluster = open();
    let numbers: Vec<String> = (1..=1000).map(|number| format!("{number}\n")).collect();
    // The first job's outputs are recorded in the snapshot, and the second's in the log.
    for job in ["early", "late"] {
        assert_eq!(cluster.json(&["wait", job, "--json"])["state"], "completed");
        let _ = cluster.run_ok(&["download", job, "--output", job]);
        let folder = cluster.sandbox.path().join(job);
        let read = |file: &str| fs::read_to_string(folder.join(file)).unwrap();
        assert_eq!(read("results/name.txt"), format!("{job}\n"));
        assert_eq!(read("numbers.txt"), numbers.concat());
    }
}

#[test]
fn held_rewind_and_fork_continue_from_their_steps() {
    let _unpacked = unpack();
    let mut cluster = open();
    let mut recorded = recorded_json(FOURTH_RELEASE, "cluster.json");
    // That release listed the step from before the rewind.
    recorded["jobs"]["rewound"]["step"] = 40.into();
    let jobs = json_lines(&cluster.run_ok(&["ps", "--json"]));
    assert_eq!(jobs.len(), recorded["jobs"].as_object().unwrap().len());
    for job in &jobs {
        assert_includes(job, &recorded["jobs"][job["job"].as_str().unwrap()]);
    }
    let state = format!("{RECORDED_DIR}/state/a");
    std::os::unix::fs::symlink(state, cluster.sandbox.state_dir().join("a")).unwrap();
    cluster.start_worker("a", 1);
    for (name, job, from) in [
        ("rewound", rewound_job(JOB_FILE), 40),
        ("fork", forked_job(JOB_FILE), 60),
    ] {
        let _ = cluster.run_ok(&["release", name]);
        let _ = cluster.run_ok(&["wait", name]);
        job.assert_resumed(&cluster.events(name), from);
        let _ = cluster.run_ok(&["ledger", name, "--verify"]);
    }
}
