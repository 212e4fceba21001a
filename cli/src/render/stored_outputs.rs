//! Describes the stored outputs of a finished program, and the only copies on a worker.

use std::collections::BTreeMap;

use muster_cluster::copies;
use muster_cluster::partition::format_bytes;
use muster_cluster::state::STORING_OUTPUTS;
use muster_proto::{JobState, v1};
use muster_runs::notice::warning;
use muster_runs::outputs::describe_problem;

use super::output::escape_control_chars;

/// Returns the size and place of each archive, followed by the warnings.
pub(crate) fn lines(job: &v1::JobView) -> Vec<String> {
    if job.is_storing_outputs {
        return vec!["outputs: being stored".to_owned()];
    }
    let archives = job.outputs.iter().filter_map(|stored| {
        let worker = &stored.worker;
        let holders = stored.fewest_holders().filter(|it| !copies::is_lost(it))?;
        let place = if holders.is_empty() {
            format!("in {}", stored.folder)
        } else {
            format!("on {}", holders.join(" and "))
        };
        let line = format!(
            "outputs of {worker}: {} {place}",
            format_bytes(stored.total_bytes())
        );
        Some(escape_control_chars(&line))
    });
    archives.chain(warnings(job)).collect()
}

/// Returns a warning for each of a job's files that is lost, or could easily be.
pub(crate) fn warnings(job: &v1::JobView) -> impl Iterator<Item = String> {
    let entries = job.outputs.iter().map(|stored| (&stored.worker, stored));
    let newest: BTreeMap<_, _> = entries.collect();
    let outputs = newest.into_values().filter_map(|stored| {
        let name = &job.job;
        let worker = &stored.worker;
        let problem = match stored.fewest_holders() {
            Some(holders) if copies::is_lost(holders) => {
                let text = warning!(
                    Service,
                    "the outputs of {worker} were lost with the machines that kept them"
                );
                return Some(escape_control_chars(&text));
            }
            _ if !stored.problem.is_empty() => describe_problem(stored),
            Some(holders @ [_, _, ..]) if are_temporary(holders, job) => {
                format!("the outputs of {worker} are stored only on temporary machines")
            }
            Some([only]) => format!("the outputs of {worker} are stored only on {only}"),
            _ => return None,
        };
        Some(escape_control_chars(&warning!(
            Service,
            "{problem}; run `muster download {name}` while that machine is online"
        )))
    });
    outputs.chain(checkpoint_warnings(job))
}

/// Returns a warning for each lost checkpoint, and one if no checkpoint would outlast the job's machines.
fn checkpoint_warnings(job: &v1::JobView) -> Vec<String> {
    let is_lost =
        |manifest: &&v1::Manifest| manifest.files.iter().any(|it| copies::is_lost(&it.holders));
    let lost = job.manifests.iter().filter(is_lost);
    let mut warnings = Vec::from_iter(lost.map(|manifest| {
        warning!(
            Service,
            "the checkpoint of step {} was lost with the machines that kept it",
            manifest.step
        )
    }));
    let is_exposed = |file: &v1::FileRef| are_temporary(&file.holders, job);
    if let Some(newest) = job
        .manifests
        .last()
        .filter(|it| it.files.iter().any(is_exposed))
    {
        warnings.push(warning!(
            Service,
            "the checkpoint of step {} is only on temporary machines; check that the \
             coordinators have free disk space, or keep checkpoints in a bucket",
            newest.step
        ));
    }
    warnings
}

fn are_temporary(holders: &[String], job: &v1::JobView) -> bool {
    !holders.is_empty() && holders.iter().all(|it| job.temporary_holders.contains(it))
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
