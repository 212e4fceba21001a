//! Replays both runs to find the tensors that differ first. A different update shows in a gradient
//! digest one or more steps later, so the recorded range grows until it starts from equal states.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use muster_program::snapshot::name_some;
use muster_rank::replay::DIFF_PLAN_ENV_VAR;
use muster_runs::job_record::JobRecord;
use muster_runs::replay::{End, Replayed, Request, attempt};
use serde::Deserialize;
use serde_json::json;

use super::divergence::{Divergence, Kind, unmatched};
use super::report::{NotReproduced, Report};
use crate::failure::Failure;
use crate::step_values::{Stage, StepValues};

/// The factor by which the recorded range grows. Recording a step reads all of its tensors.
const GROWTH: u64 = 32;

/// One line of a process's file.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Record {
    Values {
        step: u64,
        stage: Stage,
        values: Vec<(String, String)>,
    },
}

/// The reason why a search is incomplete.
pub(super) enum Incomplete {
    Interrupted,
    Because(String),
}

impl<E: Into<Failure>> From<E> for Incomplete {
    fn from(error: E) -> Self {
        Self::Because(error.into().text)
    }
}

/// Replaces the report's divergence with the first one up to `last_step`.
pub(super) async fn refine(
    jobs: [&JobRecord; 2],
    last_step: u64,
    writable: &[PathBuf],
    report: &mut Report,
) -> Result<(), Incomplete> {
    let [a, b] = jobs.map(|job| job.spec.groups().map(|groups| groups.size));
    if a != b {
        return Err(Incomplete::Because(
            "the runs shard their tensors differently".to_owned(),
        ));
    }
    let oldest = report.compared_steps[0];
    let mut num_earlier = 1;
    loop {
        let first_step = last_step.saturating_sub(num_earlier).max(oldest);
        let Some([a, b]) = record_both(jobs, [first_step, last_step], writable, report).await?
        else {
            return Ok(());
        };
        let found = Divergence::between(&a, &b, first_step);
        let is_earlier = found.as_ref().is_some_and(|it| it.kind == Kind::State);
        merge(found, report);
        if is_earlier && first_step > oldest {
            num_earlier *= GROWTH;
            continue;
        }
        let names = [
            unmatched(&a, &b, first_step - 1),
            unmatched(&b, &a, first_step - 1),
        ];
        for (job, names) in jobs
            .iter()
            .zip(names)
            .filter(|(_, names)| !names.is_empty())
        {
            report
                .notes
                .push(format!("only {} has {}", job.name, name_some(&names)));
        }
        return Ok(());
    }
}

/// Combines the result of the replays with that of the records, which alone cover sample indices.
pub(super) fn merge(found: Option<Divergence>, report: &mut Report) {
    match (&mut report.divergence, found) {
        (Some(recorded), Some(found))
            if (recorded.step, recorded.kind) == (found.step, Kind::SampleIndices) =>
        {
            if found.kind == Kind::SampleContents {
                recorded.tensors = found.tensors;
                recorded.num_tensors = found.num_tensors;
            }
        }
        // Only one run skipped the update, and a program sees no gradient in a skipped step.
        (Some(recorded), Some(found))
            if (recorded.step, recorded.kind, found.kind)
                == (found.step, Kind::Update, Kind::Gradient) => {}
        (divergence, Some(found)) => *divergence = Some(found),
        (Some(_), None) => {
            let note = "the replays agree in all tensors that have the same name in both runs";
            report.notes.push(note.to_owned());
        }
        (None, None) => {}
    }
}

/// Returns the values of both runs, or `None` after reporting a run that does not reproduce itself.
async fn record_both(
    jobs: [&JobRecord; 2],
    steps: [u64; 2],
    writable: &[PathBuf],
    report: &mut Report,
) -> Result<Option<[StepValues; 2]>, Incomplete> {
    let mut faithful = Vec::new();
    for job in jobs {
        let (values, replayed) = record(job, steps, writable).await?;
        match (replayed.differing_step, replayed.inexact_reason) {
            (None, _) => faithful.push(values),
            (Some(_), Some(reason)) => {
                let name = &job.name;
                return Err(Incomplete::Because(format!(
                    "a replay of {name} is not exact: {reason}"
                )));
            }
            (Some(step), None) => {
                let (again, _) = record(job, steps, writable).await?;
                report.not_reproduced.push(NotReproduced {
                    job: job.name.clone(),
                    step,
                    nondeterminism: Divergence::between(&values, &again, steps[0]),
                });
            }
        }
    }
    Ok(faithful.try_into().ok())
}

/// Replays a job, and returns the values of a range of steps and of the state before it.
async fn record(
    job: &JobRecord,
    [first, last]: [u64; 2],
    writable: &[PathBuf],
) -> Result<(StepValues, Replayed), Incomplete> {
    let folder = muster_storage::TemporaryFolder::new("muster-diff-")?;
    let plan =
        json!({"folder": folder.path().to_string_lossy(), "first_step": first, "last_step": last});
    let request = Request {
        step: last,
        latest_start: Some(first - 1),
        variables: vec![(DIFF_PLAN_ENV_VAR.to_owned(), plan.to_string())],
        output_folder: Some(folder.path().to_owned()),
        writable: writable.to_vec(),
        ..Request::default()
    };
    let replayed = match Box::pin(attempt(job, &request)).await? {
        (replayed, End::Done) => replayed,
        (_, End::Failed(failure)) => return Err(failure.into()),
        (_, End::Interrupted | End::Quit) => return Err(Incomplete::Interrupted),
    };
    let values = read_values(folder.path())?;
    if !values.contains_key(&(last, Stage::Weights)) {
        return Err(Incomplete::Because(format!(
            "the replay of {} recorded no tensors; upgrade the muster package that it imports",
            job.name
        )));
    }
    Ok((values, replayed))
}

/// Reads the files of all processes. The members of a group each describe their part of a tensor,
/// so the descriptions with one name are joined.
fn read_values(folder: &Path) -> io::Result<StepValues> {
    let mut all = StepValues::new();
    for entry in fs::read_dir(folder)? {
        for line in fs::read_to_string(entry?.path())?.lines() {
            // The file also has the program's warnings.
            if let Ok(Record::Values {
                step,
                stage,
                values,
            }) = serde_json::from_str(line)
            {
                all.entry((step, stage)).or_default().extend(values);
            }
        }
    }
    for values in all.values_mut() {
        let mut parts = BTreeMap::<String, Vec<String>>::new();
        for (name, text) in values.clone() {
            parts.entry(name).or_default().push(text);
        }
        values.retain_mut(|(name, text)| {
            let mut texts = parts.remove(name.as_str()).unwrap_or_default();
            texts.sort();
            if texts.first() == texts.last() {
                texts.truncate(1);
            }
            *text = texts.join(" and ");
            !texts.is_empty()
        });
    }
    Ok(all)
}
