//! Compares the first steps of an adapted program with those of the stock command, which runs on
//! real processes. This finds differences that the adapters do not know about.
//!
//! 1. `observed`: the records of one run.
//! 2. `samples`: compares the data of a step.
//! 3. `updates`: compares its gradient, and its change of the weights.
//! 4. `steps`: applies both to each step.

mod observed;
mod samples;
mod steps;
mod updates;

use muster_cluster::text::format_count;

use super::report::{Report, Scenario, Verdict};
use super::runner::{ObserverPlan, Plan, Runner};
use crate::commands::train::trial::Abort;
use observed::Observed;
use steps::Finding;

/// The number of compared steps. The first one of a warm-up often changes nothing.
const NUM_STEPS: u64 = 3;

/// Runs the scenario, and adds its result to `report`. `is_repeatable` is false if two undisturbed
/// runs have differed.
pub(super) async fn run(
    runner: &mut Runner,
    is_repeatable: bool,
    report: &mut Report,
) -> Result<(), Abort> {
    let batches = runner.create_shared_folder()?;
    let group_size = runner.replica.num_ranks();
    let num_processes = report.shards * group_size;
    let mut scenario = StockScenario {
        runner,
        // The runs must not reach the code that saves the final model.
        last_step: NUM_STEPS.min(report.steps - 1),
        observer: ObserverPlan {
            num_processes,
            group_size,
            batches_folder: batches.path().to_owned(),
            replaces_batches: false,
            varies_noise: false,
        },
    };
    let verdict = match scenario.compare(is_repeatable, &mut report.notes).await {
        Ok(verdict) => verdict,
        Err(Abort::Interrupted) => return Err(Abort::Interrupted),
        Err(Abort::Failed(reason)) => not_made(&reason),
        Err(Abort::Stalled(timeout)) => not_made(&format!(
            "a run made no step for {} s; if it is only slow, raise --timeout",
            timeout.as_secs()
        )),
    };
    let description = format!(
        "{} of the stock command on {num_processes} {}",
        format_count(scenario.last_step, "step"),
        if num_processes == 1 {
            "process"
        } else {
            "processes"
        }
    );
    report.add(Scenario::Stock, description, verdict);
    Ok(())
}

fn not_made(reason: &str) -> Verdict {
    Verdict::skipped(format!("the comparison was not made: {reason}"))
}

struct StockScenario<'a> {
    runner: &'a mut Runner,
    last_step: u64,
    /// The plan of the first stock run.
    observer: ObserverPlan,
}

impl StockScenario<'_> {
    async fn compare(
        &mut self,
        is_repeatable: bool,
        notes: &mut Vec<String>,
    ) -> Result<Verdict, Abort> {
        let stock = self.run_stock(self.observer.clone()).await?;
        let observer = ObserverPlan {
            replaces_batches: stock.variation().is_some(),
            ..self.observer.clone()
        };
        let adapted = self.run_adapted(observer.clone()).await?;
        let comparison = steps::compare(&stock, &adapted);
        notes.extend(comparison.note);
        let problem = match comparison.finding {
            Finding::Equal => return Ok(Verdict::Passed),
            Finding::UpdateUnknown(reason) => return Ok(update_not_compared(reason)),
            Finding::OtherBatchSize(problem) => return Ok(Verdict::Failed(problem)),
            Finding::OtherValues(problem) => problem,
        };
        if !is_repeatable {
            return Ok(not_made("even undisturbed runs differ"));
        }
        if steps::is_about_data(&problem) {
            return Ok(Verdict::Failed(problem));
        }
        let observer = ObserverPlan {
            varies_noise: true,
            ..observer
        };
        let again = self.run_stock(observer).await?;
        if steps::has_other_update(&stock, &again) {
            notes.push(
                "training depends on random numbers that the check cannot make equal, such as those \
                 of a callback or of the model's own generator; --adapt draws other ones"
                    .to_owned(),
            );
            return Ok(update_not_compared(
                "it differs even between two stock runs with other random numbers",
            ));
        }
        Ok(Verdict::Failed(problem))
    }

    async fn run_stock(&mut self, observer: ObserverPlan) -> Result<Observed, Abort> {
        let num_processes = observer.num_processes;
        let plan = self.plan(observer);
        let mut recording = self.runner.run_stock(&plan, num_processes).await?;
        let error = recording.error.take();
        let observed = Observed::new(recording);
        // The observer ends each process with an error, after its record of the data.
        let is_complete = observed.data.len() == num_processes as usize;
        let reason = match (&observed.obstacle, error) {
            (Some(obstacle), _) => obstacle.clone(),
            (None, Some(error)) if !is_complete => format!("the stock command failed: {error}"),
            _ if is_complete && !observed.steps.is_empty() => return Ok(observed),
            _ => "no step of the stock trainer could be observed".to_owned(),
        };
        Err(Abort::Failed(reason))
    }

    async fn run_adapted(&mut self, observer: ObserverPlan) -> Result<Observed, Abort> {
        let plan = self.plan(observer);
        let recording = self.runner.run(&plan).await?;
        if let Some(error) = &recording.error {
            return Err(Abort::Failed(format!("the measurement failed: {error}")));
        }
        let observed = Observed::new(recording);
        if observed.steps.values().all(|step| step.batches.is_empty()) {
            let reason = "no batch of the adapted trainer could be observed";
            return Err(Abort::Failed(reason.to_owned()));
        }
        Ok(observed)
    }

    fn plan(&self, observer: ObserverPlan) -> Plan {
        Plan {
            last_step: self.last_step,
            observer: Some(observer),
            ..Plan::default()
        }
    }
}

fn update_not_compared(reason: &str) -> Verdict {
    Verdict::skipped(format!("the update was not compared: {reason}"))
}

#[cfg(test)]
mod tests;
