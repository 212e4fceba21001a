//! The options of `muster submit` that set the keys of a job's `[queue]` section.

use clap::Args;
use muster_cluster::job::queue::{Condition, parse_priority, parse_time_limit_ms};
use muster_cluster::job::{Override, keys};
use muster_cluster::quantity::format_duration_ms;
use muster_job::PreparedJob;
use muster_program::jobs::quoted;

use crate::failure::Failure;
use crate::job_handle::{Dependencies, Dependency, removed_failure};

/// The option and the job file key of each kind of dependency.
const DEPENDENCIES: [(&str, &str, Condition); 3] = [
    ("--after", keys::queue::AFTER.path(), Condition::Success),
    (
        "--after-failure",
        keys::queue::AFTER_FAILURE.path(),
        Condition::Failure,
    ),
    ("--after-any", keys::queue::AFTER_ANY.path(), Condition::Any),
];

#[derive(Debug, Args)]
#[command(next_help_heading = "Queue options")]
pub(crate) struct QueueFlags {
    /// Priority from -1000 to 1000. The job goes before jobs with a lower one, and shrinks or
    /// suspends them if it needs their devices [default: 0]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = parse_priority)]
    priority: Option<i32>,
    /// The team whose quota and fair share the job uses [default: your team]
    #[arg(long)]
    team: Option<String>,
    /// Running time, such as 90m, 2h or 1-12:00:00, after which the job saves a checkpoint and
    /// stops. A job with a limit may start earlier, by backfill
    #[arg(long, value_name = "DURATION", value_parser = parse_time_limit_ms)]
    time_limit: Option<u64>,
    /// Start after this job, or every job of this array or sweep, has completed; may be repeated
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    after: Vec<String>,
    /// Like --after, for a job that must end without completing
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    after_failure: Vec<String>,
    /// Like --after, for a job that may end in any way
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    after_any: Vec<String>,
    /// Run only on workers with this label (see `muster worker --label`); may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    label: Vec<String>,
    /// Run only on GPUs whose model name contains this text, such as H100
    #[arg(long, value_name = "TEXT")]
    gpu_model: Option<String>,
    /// Keep the job in the queue until `muster release`
    #[arg(long)]
    hold: bool,
}

impl QueueFlags {
    /// Returns the keys that the options set. Their values are validated with the job.
    pub(crate) fn overrides(&self) -> Vec<Override> {
        let list = |items: &[String]| (!items.is_empty()).then(|| toml_list(items));
        let text = |text: &Option<String>| text.as_deref().map(quoted);
        let priority = self.priority.map(|priority| priority.to_string());
        let time_limit = self.time_limit.map(format_duration_ms);
        let settings = [
            ("--priority", keys::queue::PRIORITY.path(), priority),
            ("--team", keys::queue::TEAM.path(), text(&self.team)),
            (
                "--time-limit",
                keys::queue::TIME_LIMIT.path(),
                text(&time_limit),
            ),
            ("--label", keys::queue::LABELS.path(), list(&self.label)),
            (
                "--gpu-model",
                keys::queue::GPU_MODEL.path(),
                text(&self.gpu_model),
            ),
            (
                "--hold",
                keys::queue::HOLD.path(),
                self.hold.then(|| "true".to_owned()),
            ),
        ];
        let dependencies = DEPENDENCIES
            .into_iter()
            .zip([&self.after, &self.after_failure, &self.after_any])
            .map(|((flag, key, _), jobs)| (flag, key, list(jobs)));
        (settings.into_iter().chain(dependencies))
            .filter_map(|(flag, key, value)| Some(Override::for_flag(flag, key, &value?)))
            .collect()
    }
}

/// Replaces each array or sweep among a job's dependencies with its jobs, and each name with
/// that of this project's job.
pub(crate) async fn expand_dependencies(
    job: &mut PreparedJob,
    names: &mut Dependencies<'_>,
) -> Result<(), Failure> {
    for (flag, key, condition) in DEPENDENCIES {
        let mut expanded = Vec::new();
        let mut is_changed = false;
        let dependencies = job.spec.queue.after.iter();
        for (name, _) in dependencies.filter(|(_, other)| **other == condition) {
            match Box::pin(names.resolve(name.as_str())).await? {
                Dependency::Job(stored) => {
                    is_changed |= stored != name.as_str();
                    expanded.push(stored);
                }
                Dependency::Group(group) => {
                    let problem = group.jobs.first().and_then(removed_failure);
                    if let Some(problem) = problem.filter(|_| condition == Condition::Success) {
                        return Err(Failure::bad_input(format!("{flag}: {problem}")));
                    }
                    is_changed = true;
                    expanded.extend(group.job_names());
                }
            }
        }
        if is_changed {
            job.set(&[Override::for_flag(flag, key, &toml_list(&expanded))])?;
        }
    }
    Ok(())
}

/// Formats strings as a TOML array.
pub(super) fn toml_list(items: &[String]) -> String {
    let items: Vec<String> = items.iter().map(|item| quoted(item)).collect();
    format!("[{}]", items.join(", "))
}
