//! The sequence of runs of a check.

use muster_cluster::text::format_count;

use super::difference::Reference;
use super::interruptions::Interruptions;
use super::recording::{Program, Recording};
use super::report::{Report, Scenario, Verdict};
use super::runner::{Plan, Replica, Runner, Shards};
use super::split::{self, Comparison};
use super::stock;
use crate::commands::train::trial::{Abort, NO_TRAINING};
use crate::step_values::Stage;

/// The number of steps that are compared between numbers of shards. One is not enough, because
/// samples of equal lengths can hide a wrong weighting.
const SPLIT_STEPS: u64 = 8;

const NOT_REPEATABLE: &str = "even undisturbed runs differ";

/// Runs all scenarios, and adds their results to `report`.
pub(super) async fn run_all(
    runner: &mut Runner,
    max_steps: u64,
    num_replicas: u32,
    report: &mut Report,
) -> Result<(), Abort> {
    let plan = Plan {
        last_step: max_steps,
        ..Plan::default()
    };
    let recording = runner.run(&plan).await?;
    let program = require_training(&recording)?;
    let interruptions = Interruptions::choose(&recording, program);
    report.steps = recording.last_step();
    report.shards = program.num_shards;
    report.warnings.clone_from(&recording.warnings);
    let shards = format_count(u64::from(program.num_shards), "shard");
    let description = format!(
        "undisturbed: {} steps on 1 {}, with {shards}",
        report.steps,
        runner.replica.noun()
    );
    report.add(Scenario::Undisturbed, description, Verdict::Passed);
    for event in &interruptions.missed {
        report.not_covered.push(format!(
            "{event}, which does not occur before step {max_steps}; raise --steps, or make the \
             program reach it sooner"
        ));
    }
    if recording.is_stopped {
        let text =
            format!("the steps after step {max_steps}, and the code after the training loop");
        report.not_covered.push(text);
    }
    let reference = Reference::new(recording);
    let mut scenarios = Scenarios {
        runner,
        report,
        program,
        plan,
        reference,
        is_repeatable: None,
    };
    scenarios.ranks(num_replicas).await?;
    scenarios.interrupt(&interruptions).await?;
    if let Shards::Adapted(_) = scenarios.runner.shards {
        // No batch is split, and one shard would have another global batch.
        let is_repeatable = scenarios.is_repeatable != Some(false);
        return stock::run(runner, is_repeatable, report).await;
    }
    let verdict = scenarios.one_shard().await?;
    report.add(Scenario::OneShard, "with one shard".to_owned(), verdict);
    Ok(())
}

fn require_training(recording: &Recording) -> Result<Program, Abort> {
    let reason = match (&recording.error, recording.program) {
        (Some(error), _) => &format!("it fails even when undisturbed: {error}"),
        (None, None) => NO_TRAINING,
        (None, Some(_)) if recording.last_step() < 2 => "it trains for fewer than 2 steps",
        (None, Some(program)) => return Ok(program),
    };
    Err(Abort::Failed(reason.to_owned()))
}

struct Scenarios<'a> {
    runner: &'a mut Runner,
    report: &'a mut Report,
    program: Program,
    /// The plan of the undisturbed run.
    plan: Plan,
    reference: Reference,
    /// Whether a second undisturbed run gave the same results, once that is known.
    is_repeatable: Option<bool>,
}

impl Scenarios<'_> {
    async fn ranks(&mut self, requested: u32) -> Result<(), Abort> {
        let noun = self.runner.replica.noun();
        let num_replicas = requested.min(self.program.num_shards);
        if num_replicas == 1 {
            let verdict = Verdict::skipped(match requested {
                1 => "--nproc allows only one".to_owned(),
                _ => format!("only one {noun} can compute a single shard"),
            });
            self.report
                .add(Scenario::Ranks, format!("on several {noun}s"), verdict);
            return Ok(());
        }
        let plan = Plan {
            num_replicas: Some(num_replicas),
            ..self.plan.clone()
        };
        let verdict = self.compare(Scenario::Ranks, &plan, &[0, 0]).await?;
        self.report.add(
            Scenario::Ranks,
            format!("on {num_replicas} {noun}s"),
            verdict,
        );
        Ok(())
    }

    async fn interrupt(&mut self, interruptions: &Interruptions) -> Result<(), Abort> {
        let plan = Plan {
            kills: interruptions.kills.keys().copied().collect(),
            ..self.plan.clone()
        };
        let starts: Vec<u64> = plan.kills.iter().map(|step| step - 1).collect();
        let verdict = self.compare(Scenario::Kills, &plan, &starts).await?;
        self.report
            .add(Scenario::Kills, interruptions.describe_kills(), verdict);

        let last_step = interruptions.stop;
        if self.is_repeatable != Some(false) {
            self.run(&Plan {
                last_step,
                ..Plan::default()
            })
            .await?;
        }
        let plan = Plan {
            resumes: true,
            ..self.plan.clone()
        };
        let verdict = self.compare(Scenario::Resume, &plan, &[last_step]).await?;
        let description =
            format!("stopped after step {last_step}, and resumed from the checkpoint");
        self.report.add(Scenario::Resume, description, verdict);
        Ok(())
    }

    /// Compares a run bitwise. It counts only if processes have started after the steps `starts`.
    async fn compare(
        &mut self,
        scenario: Scenario,
        plan: &Plan,
        starts: &[u64],
    ) -> Result<Verdict, Abort> {
        if self.is_repeatable == Some(false) {
            return Ok(Verdict::skipped(NOT_REPEATABLE));
        }
        let run = self.run(plan).await?;
        // One replica group often takes all of a machine's GPUs.
        let has_several_groups =
            scenario == Scenario::Ranks && self.runner.replica != Replica::Rank;
        if has_several_groups
            && run.program.is_none()
            && let Some(error) = &run.error
        {
            return Ok(Verdict::skipped(format!("they could not start: {error}")));
        }
        if self.reference.compare(&run, scenario).is_some() && !self.repeat().await? {
            return Ok(Verdict::skipped(NOT_REPEATABLE));
        }
        // The repeated run may have shown that the difference is only a timing.
        if let Some(problem) = self.reference.compare(&run, scenario) {
            return Ok(Verdict::Failed(problem));
        }
        if run
            .starts
            .iter()
            .filter(|step| starts.contains(step))
            .count()
            < starts.len()
        {
            return Ok(Verdict::skipped(
                "the program's processes did not start at the planned steps",
            ));
        }
        let variables = self.reference.reset_variables(&run);
        if scenario == Scenario::Kills && !variables.is_empty() {
            let names: Vec<String> = variables.into_iter().map(|value| value.name).collect();
            self.report.notes.push(format!(
                "a restart resets {}, which did not affect these steps; if later steps or a saved \
                 model depend on such a value, make it part of the training state",
                names.join(", ")
            ));
        }
        Ok(Verdict::Passed)
    }

    /// Returns whether the program is repeatable. The first call runs it again to find out.
    async fn repeat(&mut self) -> Result<bool, Abort> {
        if let Some(is_repeatable) = self.is_repeatable {
            return Ok(is_repeatable);
        }
        let run = self.run(&self.plan.clone()).await?;
        let problem = self.reference.compare_repeat(&run);
        let is_repeatable = *self.is_repeatable.insert(problem.is_none());
        let verdict = problem.map_or(Verdict::Passed, Verdict::Failed);
        self.report
            .add(Scenario::Repeat, "undisturbed again".to_owned(), verdict);
        let unstable = self.reference.unstable.iter();
        let names: Vec<&str> = unstable
            .filter(|(stage, _)| *stage != Stage::Variables)
            .map(|(_, name)| name.as_str())
            .collect();
        if !names.is_empty() {
            self.report.notes.push(format!(
                "these values differ even between undisturbed runs, but did not affect training: {}",
                names.join(", ")
            ));
        }
        Ok(is_repeatable)
    }

    async fn one_shard(&mut self) -> Result<Verdict, Abort> {
        if self.program.num_shards == 1 {
            return Ok(Verdict::skipped("the program already has one shard"));
        }
        if !self.program.has_batches {
            return Ok(Verdict::skipped(
                "each shard has its own data, so no batch is split",
            ));
        }
        if self.is_repeatable == Some(false) {
            return Ok(Verdict::skipped(NOT_REPEATABLE));
        }
        if self.report.has_failed(Scenario::Ranks) {
            return Ok(Verdict::skipped("the results already depend on the ranks"));
        }
        // These runs do not learn, so they must not reach the code that saves the final model.
        let last_step = SPLIT_STEPS.min(self.report.steps - 1);
        let plan = Plan {
            last_step,
            measures_split: true,
            ..Plan::default()
        };
        let split = self.run(&plan).await?;
        let whole = self
            .run(&Plan {
                num_shards: Some(1),
                ..plan
            })
            .await?;
        // A whole batch may not fit in memory, which is no fault of the program.
        if let Some(error) = split.error.or(whole.error) {
            return Ok(Verdict::skipped(format!("the measurement failed: {error}")));
        }
        let mut steps = whole.gradients.iter().zip(&split.gradients);
        let is_batch_split = steps.any(|(whole, split)| split.max_samples < whole.max_samples);
        self.explain_expected_differences(is_batch_split);
        Ok(match split::compare(&whole.gradients, &split.gradients) {
            // The members divide a batch even with one shard.
            Comparison::Equal if !is_batch_split && self.runner.replica != Replica::Rank => {
                Verdict::skipped("each member gets the same micro-batches with one shard")
            }
            Comparison::Equal => Verdict::Passed,
            Comparison::Different(problem) => Verdict::Failed(problem),
            Comparison::Unknown(reason) => Verdict::skipped(reason),
        })
    }

    fn explain_expected_differences(&mut self, is_batch_split: bool) {
        let steps = || self.reference.recording.steps.values();
        if steps().any(|step| step.is_random) {
            self.report.notes.push(
                "dropout and other random numbers are drawn per shard, so changing the number of \
                 shards is like changing the seed; dropout and noise were off for the comparison \
                 with one shard"
                    .to_owned(),
            );
        }
        if is_batch_split && let Some(name) = steps().find_map(|step| step.batch_norm.as_ref()) {
            self.report.notes.push(format!(
                "BatchNorm ({name}) computes its statistics per micro-batch, as it does per GPU \
                 under DDP, so results depend on the number of shards; its statistics were fixed \
                 for the comparison with one shard"
            ));
        }
    }

    async fn run(&mut self, plan: &Plan) -> Result<Recording, Abort> {
        let run = self.runner.run(plan).await?;
        if run.num_skipped() > self.reference.recording.num_skipped() {
            return Err(Abort::Failed(
                "it resumed from a checkpoint of its own that an earlier run of this check wrote; \
                 turn off saving or resuming in the program for the check"
                    .to_owned(),
            ));
        }
        Ok(run)
    }
}
