//! A local run that was forked and rewound. Its abandoned checkpoints have the highest steps.

use std::fs;
use std::path::Path;

use muster_tests::{Sandbox, TrainCommand};

use super::{forked_job, rewound_job};
use crate::released::models::{StoppedJob, sandbox_with_recorded_state, unpack_models};
use crate::released::{BINARY, FOURTH_RELEASE, RECORDED_DIR, json_lines};

const JOB_FILE: &str = "branches/job.toml";

/// The folder to which the job has written since its rewind.
const FOLDER_AFTER_REWIND: &str = "checkpoints/rewound-5c113ace";

fn assert_resumes(job: &StoppedJob, train: TrainCommand<'_>, sandbox: &Sandbox, from: u64) {
    let train = train.set(&format!("checkpoint.folder={RECORDED_DIR}/checkpoints"));
    let outcome = train.start().finish();
    outcome.assert_completed(sandbox, &job.file);
    job.assert_resumed(&outcome.events, from);
}

#[test]
fn rewound_job_resumes_and_keeps_its_abandoned_checkpoints() {
    let _unpacked = unpack_models(FOURTH_RELEASE);
    let sandbox = sandbox_with_recorded_state();
    let job = rewound_job(JOB_FILE);
    // The log knows the skipped steps, so the original command suffices.
    assert_resumes(&job, sandbox.train(&job.file), &sandbox, job.stopped_at());

    let mut fork = sandbox.muster();
    fork.args(["fork", "rewound", "revived", "--abandoned", "--step=80"]);
    let output = fork
        .args(["--set=train.skip_steps=[]", "--json"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let events = json_lines(&String::from_utf8(output.stdout).unwrap());
    StoppedJob::new(FOURTH_RELEASE, "abandoned", JOB_FILE, &[]).assert_resumed(&events, 80);
}

#[test]
fn rewound_job_without_its_log_ignores_abandoned_checkpoints() {
    let job = rewound_job(JOB_FILE);
    for (is_newer_folder_lost, from) in [(false, job.stopped_at()), (true, 40)] {
        let _unpacked = unpack_models(FOURTH_RELEASE);
        if is_newer_folder_lost {
            fs::remove_dir_all(Path::new(RECORDED_DIR).join(FOLDER_AFTER_REWIND)).unwrap();
        }
        let sandbox = Sandbox::new(BINARY);
        assert_resumes(&job, job.train(&sandbox), &sandbox, from);
    }
}

#[test]
fn fork_resumes() {
    let _unpacked = unpack_models(FOURTH_RELEASE);
    let sandbox = sandbox_with_recorded_state();
    let job = forked_job(JOB_FILE);
    let train = job.train(&sandbox).set("name=fork");
    assert_resumes(&job, train, &sandbox, job.stopped_at());
}
