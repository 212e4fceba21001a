//! Describes the stored outputs of a finished program, and the only copies on a worker.

use std::collections::BTreeMap;

use muster_cluster::partition::format_bytes;
use muster_cluster::state::STORING_OUTPUTS;
use muster_proto::{JobState, v1};
use muster_runs::outputs::describe_problem;

use super::output::escape_control_chars;

/// Returns the size and place of each archive, followed by the warnings.
pub(crate) fn lines(job: &v1::JobView) -> Vec<String> {
    if job.is_storing_outputs {
        return vec!["outputs: being stored".to_owned()];
    }
    let archives = job.outputs.iter().filter_map(|stored| {
        let worker = &stored.worker;
        let file = stored.file.as_ref()?;
        let place = if file.holders.is_empty() {
            format!("in {}", stored.folder)
        } else {
            format!("on {}", file.holders.join(" and "))
        };
        let line = format!("outputs of {worker}: {} {place}", format_bytes(file.bytes));
        Some(escape_control_chars(&line))
    });
    archives.chain(warnings(job)).collect()
}

/// Returns a warning for each worker whose outputs would not all survive the loss of one machine.
pub(crate) fn warnings(job: &v1::JobView) -> impl Iterator<Item = String> {
    let entries = job.outputs.iter().map(|stored| (&stored.worker, stored));
    let newest: BTreeMap<_, _> = entries.collect();
    newest.into_values().filter_map(|stored| {
        let name = &job.job;
        let worker = &stored.worker;
        let problem = match stored.file.as_ref().map(|file| &file.holders[..]) {
            _ if !stored.problem.is_empty() => describe_problem(stored),
            Some([only]) => format!("the outputs of {worker} are stored only on {only}"),
            _ => return None,
        };
        Some(escape_control_chars(&format!(
            "warning: {problem}; run `muster download {name}` while that machine is online"
        )))
    })
}

/// Extends a job's reason in `muster ps` while its machines are still needed.
pub(crate) fn add_to_reason(reason: String, job: &v1::JobView) -> String {
    // Until a job has ended, the coordinator gives this reason itself.
    let has_ended = JobState::parse(&job.state).is_some_and(JobState::has_ended);
    if !job.is_storing_outputs || !has_ended {
        reason
    } else if reason.is_empty() {
        STORING_OUTPUTS.to_owned()
    } else {
        format!("{reason}; {STORING_OUTPUTS}")
    }
}

/// Describes a file that would be lost with its workers.
pub(crate) fn only_copy(copy: &v1::OnlyCopy) -> String {
    let workers = copy.workers.join(" and ");
    escape_control_chars(&format!("job {}, on {workers}: {}", copy.job, copy.files))
}
