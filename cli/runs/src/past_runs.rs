//! Reads local runs that have finished or were killed. Their coordinators have
//! exited, but their events remain in the state directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use muster_cluster::ids::JobName;
use muster_cluster::job::is_url;
use muster_cluster::job::keys;
use muster_proto::event::{Event, EventKind};
use muster_proto::{JobState, v1};

use crate::failure::Failure;
use crate::lock::is_in_use;
use crate::state::state_folder;

/// The number of bytes read from the end of an event file.
const TAIL_BYTES: u64 = 64 << 10;

/// The explanation for a run that has no outcome.
pub(crate) const KILLED_REASON: &str =
    "not running; rerun its command to resume from its last checkpoint";

/// Returns the directories of all local runs, including those of torchrun scripts. A script is left
/// out if a run with checkpoints has its name.
#[must_use]
pub fn folders(state: Option<&Path>) -> Vec<PathBuf> {
    let Ok(state) = state_folder(state) else {
        return Vec::new();
    };
    let mut by_name = BTreeMap::new();
    for folder in entries(&state.join("run")).chain(entries(&state.join("train"))) {
        let name = folder
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if events_in(&folder, &name).is_some() {
            by_name.insert(name, folder);
        }
    }
    by_name.into_values().collect()
}

/// Returns a summary of every local run, newest first.
#[must_use]
pub fn find(state: Option<&Path>) -> Vec<v1::JobView> {
    let jobs = folders(state).into_iter();
    let mut views: Vec<v1::JobView> = jobs.filter_map(|job| summarize(&job)).collect();
    views.sort_by_key(|view| std::cmp::Reverse(view.submitted_ms));
    views
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Returns the error for an unknown job name when no cluster is running.
#[must_use]
pub fn unknown_job_error(job: &str) -> Failure {
    Failure::bad_input(format!(
        "no cluster of yours is running on this machine, and no local run is named {job:?}"
    ))
}

/// Returns the event file in a job's directory, if it has one.
#[must_use]
pub fn events_in(folder: &Path, job: &str) -> Option<PathBuf> {
    newest_events(folder, job).map(|(_, path)| path)
}

/// Returns the checkpoint directory or URL in this event file, if the run wrote checkpoints.
#[must_use]
pub fn checkpoint_folder(events: &Path) -> Option<PathBuf> {
    current_checkpoint(events).map(|(folder, _)| folder)
}

/// Returns the folder and the step of the newest checkpoint that no rewind has abandoned.
#[must_use]
pub fn current_checkpoint(events: &Path) -> Option<(PathBuf, u64)> {
    let tail = read_tail(events).ok()?;
    let (recorded, step) = last_checkpoint(tail.lines().map(str::to_owned)).or_else(|| {
        last_checkpoint(
            BufReader::new(File::open(events).ok()?)
                .lines()
                .map_while(Result::ok),
        )
    })?;
    // The state directory may have been moved since the run.
    let relocated = events
        .ancestors()
        .nth(3)?
        .join("checkpoints")
        .join(recorded.file_name()?);
    let is_in_place = recorded.is_dir() || is_url(&recorded.to_string_lossy());
    Some((if is_in_place { recorded } else { relocated }, step))
}

/// Whether the run's last submission started from this step.
#[must_use]
pub fn was_submitted_at(events: &Path, step: u64) -> bool {
    let tail = read_tail(events).unwrap_or_default();
    let last = tail.lines().rfind(|line| line.contains("\"submitted\""));
    let event = last.and_then(|line| serde_json::from_str::<Event>(line).ok());
    event.is_some_and(
        |it| matches!(it.what, EventKind::Submitted { from_step, .. } if from_step == step),
    )
}

fn last_checkpoint(lines: impl Iterator<Item = String>) -> Option<(PathBuf, u64)> {
    let mut checkpoints = Vec::new();
    for line in lines.filter(|it| it.contains("\"path\"") || it.contains("\"submitted\"")) {
        match serde_json::from_str(&line).map(|event: Event| event.what) {
            Ok(
                EventKind::Checkpoint { path, step, .. } | EventKind::Finished { path, step, .. },
            ) if !path.is_empty() => checkpoints.push((PathBuf::from(path), step)),
            Ok(EventKind::Submitted { from_step, .. }) => {
                checkpoints.retain(|(_, step)| *step <= from_step);
            }
            _ => {}
        }
    }
    checkpoints.pop()
}

/// Returns the number of shards in the newest checkpoint of a job in `runs_dir`, if it has one.
#[must_use]
pub fn saved_shards(runs_dir: &Path, job: &str) -> Option<u32> {
    saved_settings(runs_dir, job)?
        .get(keys::train::LOGICAL_SHARDS.path())?
        .parse()
        .ok()
}

/// Returns the settings in the newest checkpoint of a job in `runs_dir`, if it has one.
#[must_use]
pub fn saved_settings(runs_dir: &Path, job: &str) -> Option<BTreeMap<String, String>> {
    let (_, events) = newest_events(&runs_dir.join(job), job)?;
    let folder = checkpoint_folder(&events)?;
    Some(muster_job::checkpoint_settings(
        folder.parent()?,
        &JobName::new(job).ok()?,
    ))
}

/// Whether the events in a job's directory show that it has only ever started its ranks.
#[must_use]
pub fn has_never_trained(folder: &Path) -> bool {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let Some(file) = events_in(folder, &name).and_then(|path| File::open(path).ok()) else {
        return false;
    };
    BufReader::new(file).lines().all(|line| {
        let event = line
            .ok()
            .and_then(|line| serde_json::from_str::<Event>(&line).ok());
        matches!(
            event.map(|event| event.what),
            Some(
                EventKind::Submitted { from_step: 0, .. }
                    | EventKind::Generation { .. }
                    | EventKind::Rank { .. }
                    | EventKind::Lost { .. }
                    | EventKind::Finished { step: 0, .. }
            )
        )
    })
}

/// Returns the most recently modified event file among the coordinators, with its modification
/// time.
fn newest_events(folder: &Path, job: &str) -> Option<(SystemTime, PathBuf)> {
    let streams = entries(folder).filter_map(|coordinator| {
        let path = coordinator.join("events").join(format!("{job}.jsonl"));
        let modified = fs::metadata(&path).ok()?.modified().ok()?;
        Some((modified, path))
    });
    streams.max()
}

/// Summarizes the run in one job directory.
#[must_use]
pub fn summarize(folder: &Path) -> Option<v1::JobView> {
    let name = folder.file_name()?.to_str()?;
    let (modified, path) = newest_events(folder, name)?;
    let modified = modified.duration_since(SystemTime::UNIX_EPOCH);
    let modified_ms = modified.unwrap_or_default().as_millis();
    let interrupted = || (JobState::Interrupted.to_string(), KILLED_REASON.to_owned());
    let (state, reason) = interrupted();
    let mut view = v1::JobView {
        job: name.to_owned(),
        state,
        reason,
        submitted_ms: u64::try_from(modified_ms).unwrap_or(u64::MAX),
        ..Default::default()
    };
    // Skip lines that a crash left truncated.
    let events = read_tail(&path).ok()?;
    let events = events.lines();
    for event in events.filter_map(|line| serde_json::from_str::<Event>(line).ok()) {
        match event.what {
            // The outcome of an earlier submission does not apply to this one.
            EventKind::Submitted { .. } => {
                (view.state, view.reason) = interrupted();
                view.outcome = None;
            }
            EventKind::Step {
                step,
                total_steps,
                loss,
                ..
            } => {
                view.step = step;
                view.total_steps = total_steps;
                view.loss = loss;
            }
            EventKind::Finished {
                state,
                reason,
                step,
                metrics,
                ..
            } => {
                view.state = state;
                view.reason = reason;
                view.step = step;
                view.outcome = Some(v1::Finish {
                    metrics,
                    ..v1::Finish::default()
                });
            }
            _ => {}
        }
    }
    if is_in_use(folder) {
        view.state = JobState::Running.to_string();
        view.reason = String::new();
    }
    Some(view)
}

fn read_tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_state_comes_from_its_last_events() {
        let folder = tempfile::tempdir().unwrap();
        let events = folder.path().join("train/digits/coordinator/events");
        fs::create_dir_all(&events).unwrap();
        fs::create_dir_all(folder.path().join("train/never-began")).unwrap();
        let step = r#"{"time":1.0,"job":"digits","history":1,"event":"step","step":50,"loss":0.5,"metrics":{},"samples_per_s":1.0,"learning_rate":0.1,"grad_norm":1.0,"generation":1,"total_steps":200,"wall_ms":1.0,"contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}"#;
        let truncated = r#"{"time":1.0,"job":"di"#;
        // The run failed and was then restarted.
        let failed = r#"{"time":1.0,"job":"digits","history":1,"event":"finished","state":"failed","step":3,"steps_run":3,"arena_hash":"","optimizer_hash":"","trace":"","metrics":{},"goodput":1.0,"wall_s":1.0,"reason":"NaN","path":""}"#;
        let resubmitted =
            r#"{"time":1.0,"job":"digits","history":1,"event":"submitted","from_step":3}"#;
        let lines = [failed, resubmitted, step, truncated].join("\n");
        fs::write(events.join("digits.jsonl"), lines).unwrap();
        let [run] = &find(Some(folder.path()))[..] else {
            panic!("expected exactly one run");
        };
        assert_eq!(
            (run.job.as_str(), run.step, run.total_steps),
            ("digits", 50, 200)
        );
        assert_eq!(run.state, "interrupted");
        assert!(run.reason.contains("resume from its last checkpoint"));
    }
}
