//! `muster ledger`: prints a job's ledger, which records the steps that each world ran. `--verify`
//! checks that the ledger, the checkpoints and the data agree: `muster-client` validates the list
//! of worlds, and `muster-rank` reads the data and checkpoint files.

use std::process::ExitCode;

use clap::Args;
use muster_client::ledger::{Span, faults, spans};
use muster_cluster::job::variables::mask_reason;
use muster_proto::v1;
use muster_rank::Verified;
use muster_runs::branch::abandoned;
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::job_handle::{Intent, JobLookup, held_checkpoints};
use crate::render::output::print_lines;
use crate::render::show;

/// Audit which ranks ran which steps, and verify the data and checkpoints
#[derive(Debug, Args)]
#[command(
    after_help = "Each set of ranks (a generation) runs steps FROM..TO: FROM steps were complete \
         when it started, and TO when it ended. Steps are void if the job later resumed from \
         an earlier step.\n\n--verify reads the data and the checkpoints, which must be \
         accessible from this machine. It recomputes the sample trace and compares it with every \
         committed checkpoint, checks that each epoch used each sample exactly once, and checks \
         the BLAKE3 hashes of the data and of every checkpoint file. It also checks that the \
         generations are contiguous and match their start events. Steps after the newest checkpoint \
         are not verified, and neither is the sample order of a program that uses a DataLoader, \
         a stream, phases, rounds or replica groups.\n\nExit code: 0 if everything matches, 1 if not (the differences are \
         printed).\n\nExamples: muster ledger digits; muster ledger digits --verify"
)]
pub(crate) struct Ledger {
    /// The job's name
    job: String,
    /// Check the data, the checkpoints and the sample trace (the running hash of the samples read)
    /// against the ledger
    #[arg(long)]
    verify: bool,
    #[command(flatten)]
    lookup: JobLookup,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// The maximum number of verification attempts. A running job may delete an old checkpoint while it
/// is being verified. Verification is then retried with the newer ledger.
const MAX_ATTEMPTS: u32 = 5;

impl Ledger {
    pub(crate) async fn run(mut self) -> Outcome {
        let job = self.lookup.resolve(&self.job, Intent::Read).await?;
        self.job.clone_from(&job.name);
        let mut ledger = job.ledger().await?;
        self.print(&ledger);
        if !self.verify {
            return Ok(ExitCode::SUCCESS);
        }
        let mut attempts = 1;
        let problems = loop {
            let mut problems = faults(&ledger);
            let mut local = ledger.clone();
            let result = held_checkpoints::localize(&job, &mut local)
                .map_err(|failure| vec![failure.text])
                .and_then(|_copies| muster_rank::verify(&local, muster_models::build));
            match result {
                Ok(verified) if problems.is_empty() => {
                    print_lines([if self.json {
                        to_json(&verified).to_string()
                    } else {
                        to_text(&verified)
                    }]);
                    return Ok(ExitCode::SUCCESS);
                }
                Ok(_) => {}
                Err(others) => problems.extend(others),
            }
            let newer = job.ledger().await?;
            if newer.manifests == ledger.manifests || attempts == MAX_ATTEMPTS {
                break problems;
            }
            ledger = newer;
            attempts += 1;
        };
        if self.json {
            print_lines([json!({ "verified": false, "faults": problems }).to_string()]);
        }
        Err(Failure::failed(problems.join("\n")))
    }

    fn print(&self, ledger: &v1::LedgerReply) {
        if self.json {
            let worlds = muster_client::json::worlds(ledger);
            print_lines(worlds.iter().map(ToString::to_string));
        } else if ledger.worlds.is_empty() {
            print_lines([format!("job {} has not started any ranks yet", self.job)]);
        } else {
            let worlds = ledger.worlds.iter().zip(spans(ledger));
            let rows: Vec<Vec<String>> = worlds.map(|(world, span)| row(world, span)).collect();
            let header = ["HISTORY", "GENERATION", "STEPS", "RANKS", "REASON"];
            print_lines([show::table(&header, &rows)]);
            print_lines(abandoned::lines(
                ledger.branches.iter().flat_map(|it| &it.abandoned),
            ));
        }
    }
}

fn row(world: &v1::WorldRecord, span: Span) -> Vec<String> {
    let rank = |rank: &v1::Placement| {
        format!("{} {}..{}", rank.worker, rank.shards_start, rank.shards_end)
    };
    let ranks: Vec<String> = world.ranks.iter().map(rank).collect();
    // The steps from `counts_to` to `last` did not take effect. They were either rolled back (void)
    // or run again by a later world.
    let mut steps = format!("{}..{}", span.first, span.counts_to);
    let discarded_steps = format!("{}..{}", span.counts_to, span.last);
    if span.last > span.counts_to && span.is_void {
        steps += &format!(" ({discarded_steps} void)");
    } else if span.last > span.counts_to {
        steps += &format!(" ({discarded_steps} reapplied)");
    }
    vec![
        world.history.to_string(),
        world.generation.to_string(),
        steps,
        ranks.join(", "),
        mask_reason(&world.reason),
    ]
}

fn to_json(verified: &Verified) -> Value {
    json!({
        "verified": true,
        "step": verified.step,
        "trace": verified.trace,
        "samples": verified.num_samples,
        "epochs": verified.num_whole_epochs,
        "of_next_epoch": verified.num_partial_epoch_samples,
        "order_replayed": verified.num_samples_read.is_none() && !verified.is_files_only(),
        "samples_read": verified.num_samples_read,
        "checkpoints": verified.checkpoints,
    })
}

fn to_text(verified: &Verified) -> String {
    if verified.checkpoints.is_empty() && verified.step == 0 {
        return "verified: the data matches the job; no checkpoint is committed yet, so no step was \
             verified"
            .to_owned();
    }
    let steps: Vec<String> = verified.checkpoints.iter().map(u64::to_string).collect();
    if verified.is_files_only() {
        return format!(
            "verified: the checkpoint files of step {} are intact\nsamples: not verified, because \
             the job has replica groups",
            steps.join(", ")
        );
    }
    let partial_epoch = match verified.num_partial_epoch_samples {
        0 => String::new(),
        count => format!(", and {count} of the next epoch once"),
    };
    let num_epochs = verified.num_whole_epochs;
    let samples = match verified.num_samples_read {
        Some(num_read) => format!(
            "{num_read} read, in {num_epochs} complete epochs; the program determines their \
             order, so the trace was not recomputed"
        ),
        None => format!(
            "each of {} exactly once in each of {num_epochs} epochs{partial_epoch} (a batch \
             may span two epochs; no sample is dropped)",
            verified.num_samples
        ),
    };
    format!(
        "verified up to step {}: trace {}\nsamples: {samples}\ncheckpoints: the files of step {} \
         are intact",
        verified.step,
        show::short_hash(&verified.trace),
        steps.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_marks_void_and_reapplied_steps() {
        let rank = |rank, worker: &str, shards_start, shards_end| v1::Placement {
            rank,
            worker: worker.to_owned(),
            shards_start,
            shards_end,
            ..Default::default()
        };
        let world = v1::WorldRecord {
            history: 1,
            generation: 2,
            first_step: 3,
            ranks: vec![rank(0, "a", 0, 4), rank(1, "b", 4, 8)],
            reason: "rank 1 is gone".to_owned(),
            ..Default::default()
        };
        let span = |is_void| Span {
            first: 3,
            counts_to: 5,
            last: 9,
            is_void,
        };
        assert_eq!(
            row(&world, span(true)),
            [
                "1",
                "2",
                "3..5 (5..9 void)",
                "a 0..4, b 4..8",
                "rank 1 is gone"
            ]
        );
        assert_eq!(row(&world, span(false))[2], "3..5 (5..9 reapplied)");
    }

    #[test]
    fn verification_summary_has_the_counts() {
        let verified = Verified {
            step: 40,
            trace: "0123456789abcdef".to_owned(),
            num_samples: 100,
            num_whole_epochs: 25,
            num_partial_epoch_samples: 60,
            num_samples_read: None,
            checkpoints: vec![20, 40],
        };
        let text = to_text(&verified);
        assert!(
            text.starts_with("verified up to step 40: trace 0123456789ab\n")
                && text
                    .contains("each of 100 exactly once in each of 25 epochs, and 60 of the next")
                && text.ends_with("the files of step 20, 40 are intact"),
            "{text}"
        );
        assert!(to_text(&Verified::default()).contains("no step was verified"));
    }
}
