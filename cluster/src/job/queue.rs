//! The `[queue]` section of a job file: when and where the job may run. None of its keys affects
//! the job's results.

use std::collections::BTreeMap;

use super::keys;
use super::resolve::Resolved;
use super::resources::Resources;
use super::values::{parse, parse_list};
use crate::device::DeviceSpec;
use crate::ids::JobName;
use crate::quantity::parse_duration_ms;

pub use super::limits::MAX_ARRAY_SIZE;

/// Priorities range from the negative of this value to this value.
pub const MAX_PRIORITY: i32 = 1_000;
/// The maximum number of labels of a worker or a job.
pub const MAX_LABELS: usize = 64;

/// A worker's labels, or the labels that a job requires, by key.
pub type Labels = BTreeMap<String, String>;

/// A job's scheduling settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueSpec {
    /// Jobs with a higher priority go first, and preempt jobs with a lower one.
    pub priority: i32,
    /// Whether the submission sets the priority to 0. If it only omits the priority, a job that is
    /// already open keeps its own.
    pub resets_priority: bool,
    /// The team that the job is charged to; `None` selects the owner's team.
    pub team: Option<String>,
    /// The longest time that the job may run, excluding the time in the queue.
    pub time_limit_ms: Option<u64>,
    /// The jobs that must end first, each with the required outcome.
    pub after: BTreeMap<JobName, Condition>,
    /// The labels that the job's workers must have.
    pub labels: Labels,
    /// Text that the model name of the job's GPUs must contain, ignoring case.
    pub gpu_model: Option<String>,
    /// Whether the job is submitted on hold.
    pub starts_held: bool,
    /// The name of the array that the job belongs to.
    pub array: Option<JobName>,
    /// The maximum number of the array's jobs that run at the same time.
    pub array_limit: Option<u32>,
    /// The requests and restrictions in `[workers]`.
    pub resources: Resources,
}

/// The outcome that a job requires of a job that it depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The job completed.
    Success,
    /// The job failed, was cancelled or interrupted, or reached its time limit.
    Failure,
    /// The job ended in any way.
    Any,
}

impl Condition {
    /// Whether a job that has ended meets the condition.
    #[must_use]
    pub fn is_met(self, has_completed: bool) -> bool {
        self == Condition::Any || has_completed == (self == Condition::Success)
    }

    /// Returns the verb for messages such as "waiting for job prepare to complete".
    #[must_use]
    pub fn verb(self) -> &'static str {
        match self {
            Condition::Success => "complete",
            Condition::Failure => "fail",
            Condition::Any => "end",
        }
    }
}

impl QueueSpec {
    /// Reads the section, and records an error for each invalid value.
    pub(super) fn read(resolved: &mut Resolved<'_>) -> Self {
        let priority = parse(resolved, keys::queue::PRIORITY, parse_priority);
        let mut spec = Self {
            priority: priority.unwrap_or(0),
            resets_priority: priority == Some(0),
            team: parse(resolved, keys::queue::TEAM, parse_name).map(|name| name.to_string()),
            time_limit_ms: parse(resolved, keys::queue::TIME_LIMIT, parse_time_limit_ms),
            gpu_model: parse(resolved, keys::queue::GPU_MODEL, parse_gpu_model),
            starts_held: resolved.table.is(keys::queue::HOLD, true),
            array: parse(resolved, keys::queue::ARRAY, parse_name),
            array_limit: resolved.table.value(keys::queue::ARRAY_LIMIT).ok(),
            resources: Resources::read(resolved),
            ..Self::default()
        };
        for (path, condition) in [
            (keys::queue::AFTER, Condition::Success),
            (keys::queue::AFTER_FAILURE, Condition::Failure),
            (keys::queue::AFTER_ANY, Condition::Any),
        ] {
            for job in parse_list(resolved, path, MAX_ARRAY_SIZE as usize, parse_reference) {
                let other = spec.after.insert(job.clone(), condition);
                if other.is_some_and(|other| other != condition) {
                    let message = format!("job {job} is listed with two conditions; keep one");
                    resolved.refuse(path, message);
                }
            }
        }
        for (key, value) in parse_list(resolved, keys::queue::LABELS, MAX_LABELS, parse_label) {
            let other = spec.labels.insert(key.clone(), value.clone());
            if other.is_some_and(|other| other != value) {
                let message = format!("label {key} has two values, but a worker has one; keep one");
                resolved.refuse(keys::queue::LABELS, message);
            }
        }
        if spec.gpu_model.is_some() && resolved.table.is(keys::workers::DEVICE, DeviceSpec::Cpu) {
            let message = "gpu_model requires GPUs; set workers.device = \"cuda\"";
            resolved.refuse(keys::queue::GPU_MODEL, message);
        }
        if spec.array_limit.is_some() && spec.array.is_none() {
            let message = "array_limit requires an array; use `muster submit --array 0-9%2`";
            resolved.refuse(keys::queue::ARRAY_LIMIT, message);
        }
        spec
    }
}

/// Parses a priority.
///
/// # Errors
/// Returns the expected format.
pub fn parse_priority(text: &str) -> Result<i32, &'static str> {
    let priority = text.parse().ok();
    let priority = priority.filter(|priority| (-MAX_PRIORITY..=MAX_PRIORITY).contains(priority));
    priority.ok_or("expected an integer from -1000 to 1000")
}

/// Parses a time limit.
///
/// # Errors
/// Returns the expected format.
pub fn parse_time_limit_ms(text: &str) -> Result<u64, &'static str> {
    match parse_duration_ms(text)? {
        0 => Err("expected a duration above zero"),
        ms => Ok(ms),
    }
}

/// Parses `KEY=VALUE`.
///
/// # Errors
/// Returns the expected format.
pub fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let is_valid = |part: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        (1..=63).contains(&part.len()) && part.chars().all(is_allowed)
    };
    match text.split_once('=') {
        Some((key, value)) if is_valid(key) && is_valid(value) => Ok((key.into(), value.into())),
        _ => Err("expected KEY=VALUE, each 1 to 63 letters, digits, '-', '_', '.' or '/'"),
    }
}

/// Parses the name of a job, an array or a team, which all follow the same rule.
pub(crate) fn parse_name(text: &str) -> Result<JobName, &'static str> {
    JobName::unqualified(text).map_err(
        |_| "expected 1 to 63 letters, digits, '-', '_' or '.', starting with a letter or digit",
    )
}

fn parse_reference(text: &str) -> Result<JobName, &'static str> {
    JobName::from_reference(text).map_or_else(|| parse_name(text), Ok)
}

fn parse_gpu_model(text: &str) -> Result<String, &'static str> {
    let is_printable = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    let is_valid = is_printable && text.len() <= 63 && !text.trim().is_empty();
    is_valid
        .then(|| text.trim().to_owned())
        .ok_or("expected 1 to 63 printable ASCII characters, such as \"H100\"")
}
