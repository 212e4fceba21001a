//! Opens and resumes the jobs in a release's `models.tar.gz`.

use muster_tests::{Sandbox, TrainCommand, parse_hashes};
use serde_json::Value;

use super::{BINARY, RECORDED_DIR, UnpackedRecording, recorded_json};

/// A built-in model's job that a release has stored, and that has steps left.
pub(super) struct StoppedJob {
    /// The path of its job file.
    pub(super) file: String,
    /// The settings with which a new job gives the same result.
    changes: &'static [&'static str],
    /// Its entry in `models.json`.
    pub(super) recorded: Value,
}

impl StoppedJob {
    pub(super) fn new(
        release: &str,
        name: &str,
        file: &str,
        changes: &'static [&'static str],
    ) -> Self {
        Self {
            file: format!("{RECORDED_DIR}/{file}"),
            changes,
            recorded: recorded_json(release, "models.json")[name].take(),
        }
    }

    /// Returns the number of steps after which the local run was stopped.
    pub(super) fn stopped_at(&self) -> u64 {
        self.recorded["from"].as_u64().unwrap()
    }

    /// Returns the command that trains the job file with the job's changes.
    pub(super) fn train<'a>(&self, sandbox: &'a Sandbox) -> TrainCommand<'a> {
        let train = sandbox.train(&self.file);
        (self.changes.iter()).fold(train, |train, change| train.set(change))
    }

    /// Checks that a run with these events continued after step `from`, and ended as an undisturbed
    /// run does.
    #[track_caller]
    pub(super) fn assert_resumed(&self, events: &[Value], from: u64) {
        let end = events.last().unwrap();
        assert_eq!(end["state"], "completed", "{end:#}");
        let is_step =
            |event: &&Value| event["event"] == "step" && event["history"] == end["history"];
        let steps = events.iter().filter(is_step);
        let steps: Vec<u64> = steps.map(|step| step["step"].as_u64().unwrap()).collect();
        let to = self.recorded["to"].as_u64().unwrap();
        assert_eq!(steps, Vec::from_iter(from + 1..=to), "{}", self.file);

        let hashes = parse_hashes(end);
        let expected = parse_hashes(&self.recorded["undisturbed"]);
        if hashes != expected {
            let sandbox = Sandbox::new(BINARY);
            let undisturbed = self.train(&sandbox).start().finish().hashes();
            assert_ne!(undisturbed, expected, "only the resumed run differs");
            // The recorded steps were rounded differently, so only the samples can be the same.
            eprintln!("this build or CPU rounds differently from the recording's");
            assert_eq!(hashes[2], expected[2], "{}", self.file);
        }
    }
}

pub(super) fn unpack_models(release: &str) -> UnpackedRecording {
    UnpackedRecording::from_archive(release, "models.tar.gz")
}

/// Returns a sandbox whose commands find the recorded local runs.
pub(super) fn sandbox_with_recorded_state() -> Sandbox {
    let sandbox = Sandbox::new(BINARY);
    std::fs::remove_dir(sandbox.state_dir()).unwrap();
    std::os::unix::fs::symlink(format!("{RECORDED_DIR}/state"), sandbox.state_dir()).unwrap();
    sandbox
}
