//! `muster replay`: recomputes a step of a job, and reports whether it matches the job's record.

use std::process::ExitCode;

use clap::Args;
use muster_cluster::text::format_count;
use muster_runs::job_record::JobRecord;
use muster_runs::replay::{Breakpoint, CurrentCode, End, Replayed, Request, attempt};
use serde_json::json;

use crate::commands::sandbox::SandboxOptions;
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::job_handle::{Intent, JobLookup};
use crate::render::output::{eprint_line, print_lines};

/// Recompute a step on this machine, optionally under a debugger
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster replay gpt --step 4312 --shard 17 --pdb\n\nThe steps since the \
     nearest earlier checkpoint are recomputed, each with the code and settings that trained it, and compared with the job's records. The job is not \
     changed, and the files that its program writes are discarded.\n\nExit code: 0 no unexpected \
     difference, 1 a step differs or fails, 2 no step could be replayed, 130 interrupted."
)]
pub(crate) struct Replay {
    /// Job name
    job: String,
    /// The step to compute, counting from 1
    #[arg(long, value_name = "N")]
    step: u64,
    /// Enter pdb in the program's own code, at the start of the shard
    #[arg(long, conflicts_with = "json")]
    pdb: bool,
    /// The shard to stop in [default: 0], or whose samples to list [default: all]
    #[arg(long, value_name = "K")]
    shard: Option<u32>,
    /// List the indices of the step's samples, by shard
    #[arg(long)]
    samples: bool,
    /// The member of a replica group to stop in [default: the first that computes the shard]
    #[arg(long, value_name = "RANK", requires = "pdb")]
    member: Option<u32>,
    /// Recompute from step 1 if the checkpoints before the step have been deleted
    #[arg(long)]
    from_start: bool,
    /// Compute the step with the program's files as they are now. Earlier steps use their own code
    #[arg(long)]
    current_code: bool,
    /// Run the code that was saved with the job, which is the default
    #[arg(long, conflicts_with = "current_code")]
    saved_code: bool,
    #[command(flatten)]
    sandbox: SandboxOptions,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    lookup: JobLookup,
}

impl Replay {
    pub(crate) async fn run(self) -> Outcome {
        let job = self.lookup.resolve(&self.job, Intent::Read).await?;
        let job = job.record().await?;
        self.check_options(&job).map_err(Failure::bad_input)?;
        let request = Request {
            step: self.step,
            needs_checkpoint: !self.from_start,
            current_code: self.current_code.then_some(CurrentCode {
                first_step: self.step,
                spec: None,
            }),
            writable: self.sandbox.writable_folders()?,
            breakpoint: self.pdb.then_some(Breakpoint {
                shard: self.shard.unwrap_or(0),
                member: self.member,
            }),
            ..Request::default()
        };
        let (replayed, end) = attempt(&job, &request).await?;
        let is_listed = self.samples || self.shard.is_some() && !self.pdb;
        let shards = (0_u32..).zip(&replayed.samples);
        let shards =
            shards.filter(|(shard, _)| is_listed && self.shard.is_none_or(|it| it == *shard));
        if !self.json {
            print_lines(shards.map(|(shard, rows)| describe_shard(shard, rows)));
            print_lines(summarize(&replayed));
        } else if replayed.last.is_some() || !replayed.samples.is_empty() {
            let samples = shards.map(|(shard, rows)| json!({"shard": shard, "samples": rows}));
            let result = json!({
                "job": job.name,
                "from_step": replayed.first_step,
                "last": replayed.last,
                "compared_by_digest": replayed.num_by_digest,
                "compared_by_loss": replayed.num_by_loss,
                "differing_step": replayed.differing_step,
                "difference": replayed.difference,
                "inexact_reason": replayed.inexact_reason,
                "shards": samples.collect::<Vec<_>>(),
            });
            print_lines([result.to_string()]);
        }
        match end {
            End::Done => {}
            End::Quit => eprint_line(&format!("left pdb before the end of step {}", self.step)),
            End::Interrupted => return Ok(ExitCode::from(INTERRUPTED)),
            End::Failed(failure) => return Err(failure),
        }
        let is_exact = replayed.inexact_reason.is_none();
        if replayed.differing_samples_step.is_some() || is_exact && replayed.difference.is_some() {
            if self.current_code && replayed.differing_step == Some(self.step) {
                let step = self.step;
                return Err(Failure::failed(format!(
                    "the current code does not reproduce step {step}"
                )));
            }
            let mut revisions = job.view.revisions.iter();
            if revisions.any(|it| it.is_imported && it.last_step > replayed.first_step) {
                eprint_line(
                    "note: the job has no record of which settings trained each of these steps",
                );
            }
            return Err(Failure::failed(
                "the replay does not reproduce the job; check whether its data, settings, \
                 environment variables or libraries have changed since that step, and test a \
                 program's determinism with `muster check`",
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    fn check_options(&self, job: &JobRecord) -> Result<(), String> {
        let name = &job.name;
        let spec = &job.spec;
        if self.pdb && !spec.is_program() {
            return Err(format!(
                "job {name} trains a built-in model, which has no Python code; remove --pdb"
            ));
        }
        if self.current_code && !spec.is_program() {
            return Err(format!(
                "job {name} trains a built-in model, which has no code; remove --current-code"
            ));
        }
        let group_size = spec.groups().map_or(1, |groups| groups.size);
        for (noun, index, count) in [
            ("shard", self.shard, spec.num_shards),
            ("member", self.member, group_size),
        ] {
            if let Some(index) = index.filter(|index| *index >= count) {
                let count = format_count(count.into(), noun);
                return Err(format!(
                    "--{noun} {index}: job {name} has {count}, numbered from 0"
                ));
            }
        }
        Ok(())
    }
}

fn describe_shard(shard: u32, rows: &[u64]) -> String {
    let rows: Vec<String> = rows.iter().map(u64::to_string).collect();
    if rows.is_empty() {
        format!("shard {shard}: empty, or read from a stream (inspect that with --pdb)")
    } else {
        format!("shard {shard}: samples {}", rows.join(", "))
    }
}

/// Describes the last step, and what was compared with which result.
fn summarize(replayed: &Replayed) -> Vec<String> {
    let Some(last) = &replayed.last else {
        return Vec::new();
    };
    let loss = last
        .loss
        .map(|loss| format!("step {}: loss {}", last.step, loss as f32));
    let mut lines = Vec::from_iter(loss);
    if let Some(reason) = &replayed.inexact_reason {
        lines.push(format!(
            "{reason}, so only the samples are certain to be exact"
        ));
    }
    let by_digest = replayed.num_by_digest;
    let by_loss = replayed.num_by_loss;
    let mut add = |count: u64, result: &str| {
        lines.extend((count > 0).then(|| format!("{}: {result}", format_count(count, "step"))));
    };
    if replayed.difference.is_none() {
        add(
            by_digest,
            "samples and gradient are bitwise identical to the job's",
        );
        add(
            by_loss,
            "same loss as in the job; nothing else was compared, because there are no digests",
        );
    } else if replayed.differing_samples_step.is_none() {
        add(by_digest, "same sample indices as in the job");
    }
    let num_others = last.step - replayed.first_step - by_digest - by_loss;
    add(
        num_others,
        "not compared, because the job recorded neither a digest nor a loss",
    );
    lines.extend(replayed.difference.clone());
    if replayed.differing_samples_step != replayed.differing_step {
        let describe = |step| format!("step {step} also differs in its samples");
        lines.extend(replayed.differing_samples_step.map(describe));
    }
    lines
}
