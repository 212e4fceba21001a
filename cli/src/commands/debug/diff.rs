//! `muster diff`: finds the first step at which two runs differ, and the tensors that differ in it.
//!
//! 1. `setup`: the differences in settings, code and numerics class.
//! 2. `records`: the first difference in the recorded digests and hashes, which is an upper bound.
//! 3. `search` replays the steps before it, and `divergence` compares their values.
//! 4. `report` prints the result.

mod divergence;
mod records;
mod report;
mod search;
mod setup;
#[cfg(test)]
mod tests;

use clap::Args;

use crate::commands::sandbox::SandboxOptions;
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::job_handle::{Intent, JobLookup};
use records::{Records, common_steps};
use report::Report;
use search::Incomplete;

/// Find the first step and the tensors in which two runs differ
#[derive(Debug, Args)]
#[command(
    after_help = "Compares the recorded steps, and replays both runs on this machine up to the \
     first difference. Also lists differences in settings, code and numerics class. Neither job is \
     changed.\n\nExit code: 0 the common steps are identical, 1 they differ, 2 the runs could not \
     be compared, 130 interrupted.\n\nExample: muster diff baseline refactored"
)]
pub(crate) struct Diff {
    /// The name of the first job
    a: String,
    /// The name of the second job
    b: String,
    /// Compare only the records, which name no tensors and may show a difference late
    #[arg(long)]
    no_replay: bool,
    #[command(flatten)]
    sandbox: SandboxOptions,
    #[command(flatten)]
    lookup: JobLookup,
    /// Print one JSON object, with the names of all differing tensors
    #[arg(long)]
    json: bool,
}

impl Diff {
    pub(crate) async fn run(self) -> Outcome {
        // Exit code 1 means that the runs differ.
        let outcome = Box::pin(self.compare()).await;
        outcome.map_err(|failure| Failure::bad_input(failure.text))
    }

    async fn compare(self) -> Outcome {
        let a = self.lookup.resolve(&self.a, Intent::Read).await?;
        let a = a.record().await?;
        let b = self.lookup.resolve(&self.b, Intent::Read).await?;
        let b = b.record().await?;
        let writable = self.sandbox.writable_folders()?;
        let records = [Records::load(&a).await?, Records::load(&b).await?];
        let [first, last] = common_steps(&records).ok_or_else(|| {
            let [left, right] = records.each_ref().map(Records::describe_steps);
            Failure::bad_input(format!(
                "there is no step to compare: {} has {left}, and {} has {right}; let both train \
                 further",
                self.a, self.b
            ))
        })?;
        let mut report = Report {
            jobs: [self.a, self.b],
            compared_steps: [first, last],
            last_steps: records.each_ref().map(Records::last_step),
            divergence: records::first_divergence(&records),
            ..Report::default()
        };
        let step = report.divergence.as_ref().map_or(last, |found| found.step);
        // No digest covers the last update, so equal records need a replay unless both have a hash.
        let is_settled = report.divergence.is_none()
            && records[0].has_groups == records[1].has_groups
            && records.iter().all(|it| it.hashes.contains_key(&last));
        let search = match (is_settled, self.no_replay) {
            (true, _) => Ok(()),
            (false, true) => Err(Incomplete::Because("--no-replay was passed".to_owned())),
            (false, false) => {
                Box::pin(search::refine([&a, &b], step, &writable, &mut report)).await
            }
        };
        report.is_incomplete = search.is_err() || !report.not_reproduced.is_empty();
        match search {
            Ok(()) => {}
            Err(Incomplete::Interrupted) => return Ok(INTERRUPTED.into()),
            Err(Incomplete::Because(reason)) => report.notes.push(match report.divergence {
                Some(_) => {
                    format!("the cause may be an earlier update, which was not compared: {reason}")
                }
                None => format!("the update of step {last} was not compared: {reason}"),
            }),
        }
        let step = report.divergence.as_ref().map_or(last, |found| found.step);
        Box::pin(setup::compare(
            [&a, &b],
            &records,
            step.max(first),
            &mut report,
        ))
        .await;
        Ok(report.print(self.json))
    }
}
