//! `muster rewind`: continues a job from an earlier step, optionally without some batches.

use std::ops::RangeInclusive;

use clap::Args;
use muster_cluster::error_chain;
use muster_cluster::job::spec::MAX_STEPS;
use muster_cluster::job::{Override, keys};
use muster_job::checkpoint;
use muster_program::jobs::{parse_range, string_array};
use muster_proto::{JobState, v1};
use muster_rank::folder_of;
use muster_runs::branch::Source;
use muster_runs::branch::copy::{self, Original};
use muster_runs::lock::is_in_use;
use muster_runs::replay::inputs::needs_download;

use super::launch::Options;
use crate::failure::{Failure, Outcome};
use crate::job_handle::Intent;

/// Roll a job back to an earlier step and continue, optionally skipping batches
#[derive(Debug, Args)]
#[command(
    after_help = "The job must have stopped. It restarts from its newest checkpoint up to that \
         step; set checkpoint.keep_every to keep more of them. Later checkpoints are kept until \
         you delete them, and `muster ledger` lists their files. A local run continues in this \
         terminal.\n\nExamples: muster rewind digits --to 400\n          \
         muster rewind digits --to 400 --skip 412..415"
)]
pub(crate) struct Rewind {
    /// The job's name
    job: String,
    /// The last step to keep
    #[arg(long, value_name = "STEP")]
    to: u64,
    /// Leave out the batches of these steps, such as 56,120..130. A range includes both ends
    #[arg(long, value_name = "STEPS", value_delimiter = ',', value_parser = parse_range)]
    skip: Vec<RangeInclusive<u64>>,
    /// Train on the later steps that the job was told to skip before
    #[arg(long)]
    clear_skips: bool,
    #[command(flatten)]
    options: Options,
}

impl Rewind {
    pub(crate) async fn run(self) -> Outcome {
        let mut source = Box::pin(self.options.open(&self.job, self.to, Intent::Delete)).await?;
        let name = &source.job.name.clone();
        let is_running = match source.cluster() {
            Some(_) => source.job.ledger.outcome.is_none(),
            None => is_in_use(&source.runs_dir.join(name)),
        };
        if is_running {
            return Err(Failure::bad_input(format!(
                "job {name} has not ended; run `muster cancel {name}`, and rewind it once it has \
                 stopped"
            )));
        }
        let start = source.checkpoint()?;
        let from_step = start.map_or(0, |manifest| manifest.step);
        let skips = self.skips(&source)?;
        start.map_or(Ok(()), |it| check_files(&source, it))?;

        source.clear_skips();
        let skips = (!skips.is_empty())
            .then(|| Override::for_flag("--skip", keys::train::SKIP_STEPS, &string_array(&skips)));
        let mut job = source.prepare(skips.as_slice())?;
        let gpus = self.options.allocate(&source, &mut job)?;
        if !source.needs_replay(from_step, &job.spec) {
            Box::pin(source.check_repeatable(from_step)).await?;
            return Box::pin(self.options.launch(&source, job, gpus, from_step, None)).await;
        }
        let copy = Box::pin(copy::prepare(&source, &source.job.spec, Original::Replayed)).await?;
        Box::pin(self.options.launch(&source, job, gpus, self.to, Some(copy))).await
    }

    /// Returns the job's new value of `train.skip_steps`.
    fn skips(&self, source: &Source) -> Result<Vec<String>, Failure> {
        let name = &self.job;
        let to = self.to;
        let view = &source.job.view;
        let mut skips = source
            .job
            .spec
            .table()
            .strings(keys::train::SKIP_STEPS)
            .unwrap_or_default();
        if self.clear_skips {
            let ranges = skips.iter().filter_map(|text| parse_range(text).ok());
            let earlier = ranges.filter(|range| *range.start() <= to);
            skips = earlier
                .map(|it| format!("{}..{}", it.start(), to.min(*it.end())))
                .collect();
        }
        let last = match view.total_steps {
            total @ 1..MAX_STEPS => total,
            _ if view.state == JobState::Completed => view.step,
            _ => MAX_STEPS,
        };
        for range in &self.skip {
            let text = format!("{}..{}", range.start(), range.end());
            if *range.start() <= to {
                return Err(Failure::bad_input(format!(
                    "--skip {text}: the steps up to {to} are kept; skip later ones, or pass --to {}",
                    range.start() - 1
                )));
            }
            if *range.end() > last {
                return Err(Failure::bad_input(format!(
                    "--skip {text}: job {name} ends at step {last}; skip earlier steps"
                )));
            }
            if !skips.contains(&text) {
                skips.push(text);
            }
        }
        Ok(skips)
    }
}

/// Verifies the checkpoint that replaces the job's newest one, if it is in a folder on this machine.
fn check_files(source: &Source, start: &v1::Manifest) -> Result<(), Failure> {
    let folder = folder_of(start);
    let is_here = source.cluster().is_none() || folder.read_dir().is_ok();
    if !is_here || checkpoint::is_bucket(folder) || needs_download(start) {
        return Ok(());
    }
    for file in &start.files {
        checkpoint::map_verified(folder, &file.clone().into(), &[]).map_err(|error| {
            Failure::bad_input(format!(
                "cannot use the checkpoint of step {}: {}; restore it, or rewind to an earlier step",
                start.step,
                error_chain(&error)
            ))
        })?;
    }
    Ok(())
}
