//! Reads jobs from snapshots written before the `Job` message existed. Such a snapshot stores both
//! the submitted job file and the old build's resolved job. The job file is parsed again. The old
//! resolved job supplies only the settings that may have changed since submission.

use muster_cluster::command::Submission;
use muster_cluster::job::spec::StopSpec;
use muster_cluster::job::{Affects, Error, JobSpec, Table, TrainingSettings};
use muster_cluster::state::LedgerEntry;

use super::error::BadMessage;
use super::spec::{checkpoint_from_proto, validate, workers_from_proto};
use super::values::job_name;
use crate::v1;

/// Rebuilds a job from its job file and its later changes. If this build cannot resolve the job
/// file, returns a placeholder job so that the snapshot still loads. The placeholder keeps the
/// name, the worker and checkpoint settings, and the job file's text.
pub(super) fn rebuild_job(
    submission: Option<v1::Submit>,
    stored: Option<v1::StoredJobSpec>,
    ledger: &[LedgerEntry],
    resolve_job: &dyn Fn(&Submission) -> Result<JobSpec, Error>,
) -> Result<JobSpec, BadMessage> {
    let submission = Submission::from(submission.ok_or(BadMessage::Missing("submission"))?);
    let stored = stored.ok_or(BadMessage::Missing("spec"))?;
    let workers = workers_from_proto(stored.workers)?;
    let checkpoint = checkpoint_from_proto(stored.checkpoint)?;
    if let Ok(spec) = resolve_job(&submission) {
        let spec = JobSpec {
            workers,
            checkpoint: checkpoint.clone(),
            ..spec
        };
        if validate(&spec).is_ok() {
            return Ok(spec);
        }
    }
    let mut table = Table::default();
    table.set("draft", &submission.draft, Affects::State);
    // Shards are assigned to ranks in order, so the last rank's range ends at the shard count.
    let last_rank = ledger.last().and_then(|world| world.ranks.last());
    let spec = JobSpec {
        name: job_name(&stored.name)?,
        owner: submission.owner,
        num_shards: last_rank.map_or(workers.max, |rank| rank.shards.end),
        stop: StopSpec::Steps(0),
        workers,
        checkpoint,
        restarts: None,
        queue: Default::default(),
        work: TrainingSettings {
            identity: String::new(),
            table,
        },
    };
    validate(&spec)?;
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use muster_cluster::command::{Command, SUBMISSION_RULES_VERSION, StampedCommand};
    use muster_cluster::job::spec::WorkersSpec;
    use muster_cluster::state::ClusterState;
    use prost::Message as _;

    use super::super::spec::tests::spec;
    use super::super::{LogEntry, job_from_snapshot, job_to_proto, job_to_snapshot};
    use super::*;

    const JOB_TEXT: &str = "name = \"a\"";

    fn submit(submission: Submission, spec: Option<JobSpec>) -> StampedCommand {
        let spec = spec.map(Box::new);
        StampedCommand {
            actor: None,
            stamp_ms: 5,
            request: None,
            command: Command::Submit { submission, spec },
        }
    }

    fn submission() -> Submission {
        Submission {
            draft: JOB_TEXT.to_owned(),
            owner: "ann".to_owned(),
            fresh: true,
            rules_version: SUBMISSION_RULES_VERSION,
            ..Submission::default()
        }
    }

    /// Returns the test job, scaled to three workers.
    fn scaled_spec() -> JobSpec {
        let workers = WorkersSpec {
            max: 3,
            ..spec().workers
        };
        JobSpec { workers, ..spec() }
    }

    /// Returns a job as an older build stored it, scaled after its submission.
    fn legacy_job_state() -> v1::JobState {
        let mut state = ClusterState::default();
        state.apply(submit(submission(), Some(spec()))).unwrap();
        let (name, job) = state.jobs.first_key_value().unwrap();
        let v1::Job {
            workers,
            checkpoint,
            ..
        } = job_to_proto(&scaled_spec());
        v1::JobState {
            submission: Some((&submission()).into()),
            spec: Some(v1::StoredJobSpec {
                name: name.to_string(),
                workers,
                checkpoint,
            }),
            job_spec: None,
            ..job_to_snapshot(name, job)
        }
    }

    #[test]
    fn stored_text_is_resolved_and_later_changes_are_kept() {
        let resolve_job = |submission: &Submission| {
            assert_eq!(submission.draft, JOB_TEXT);
            Ok(spec())
        };
        let (_, job) = job_from_snapshot(legacy_job_state(), &resolve_job).unwrap();
        assert_eq!(job.spec, scaled_spec());
    }

    #[test]
    fn job_with_unresolvable_text_is_kept() {
        let reject = |_: &Submission| Err(Error::new("a", "the job has no model"));
        let (name, job) = job_from_snapshot(legacy_job_state(), &reject).unwrap();
        assert_eq!(job.spec.name, name);
        assert_eq!(job.spec.workers, scaled_spec().workers);
        assert_eq!(job.spec.checkpoint, scaled_spec().checkpoint);
        assert_eq!(job.spec.table().get("draft"), Some(JOB_TEXT));
        let (_, reloaded) = job_from_snapshot(job_to_snapshot(&name, &job), &reject).unwrap();
        assert_eq!(reloaded.spec, job.spec);
    }

    #[test]
    fn entry_from_older_build_has_text_but_no_spec() {
        let command = v1::stamped_command::Command::Submit((&submission()).into());
        let command = v1::StampedCommand {
            command: Some(command),
            ..v1::StampedCommand::default()
        };
        // Append field 16, the job as that build resolved it.
        let mut bytes = command.encode_to_vec();
        bytes.extend([0x82, 1, 3, 0x0a, 1, b'a']);
        let length = u8::try_from(bytes.len()).unwrap();
        let entry = [&[0x0a, length][..], &bytes[..]].concat();
        let expected = StampedCommand {
            actor: None,
            stamp_ms: 0,
            ..submit(submission(), None)
        };
        assert_eq!(LogEntry::decode(&entry), Ok(LogEntry::Command(expected)));
    }

    #[test]
    fn submission_with_spec_omits_its_text() {
        let entry = LogEntry::Command(submit(submission(), Some(spec()))).encode();
        let stripped = Submission {
            fresh: true,
            rules_version: SUBMISSION_RULES_VERSION,
            ..Submission::default()
        };
        let expected = LogEntry::Command(submit(stripped, Some(spec())));
        assert_eq!(LogEntry::decode(&entry), Ok(expected));
    }

    #[test]
    fn entry_has_empty_legacy_spec_so_older_builds_reject_it() {
        let entry = LogEntry::Command(submit(submission(), Some(spec()))).encode();
        let entry = v1::LogEntry::decode(&entry[..]).unwrap().entry;
        let Some(v1::log_entry::Entry::Command(command)) = entry else {
            panic!("expected a command");
        };
        assert_eq!(command.spec, Some(v1::StoredJobSpec::default()));
    }
}
