//! `muster compare`: jobs beside each other.

use std::process::ExitCode;

use clap::Args;

use crate::commands::observe::metrics::names;
use crate::failure::{Failure, Outcome};
use crate::places::{Places, Settings, settings_at};
use crate::render::output::{plain, print_lines};
use crate::render::run_table::{cell, differing};
use crate::render::{plot, show};
use crate::steps::Steps;

/// Compare jobs: the settings that differ, what they reached, and a curve of each
#[derive(Debug, Args)]
#[command(after_help = "\
Example: muster compare digits digits-2 --metric held_out_accuracy")]
pub(crate) struct Compare {
    /// The jobs' names
    #[arg(value_name = "JOB", required = true, num_args = 2..)]
    jobs: Vec<String>,
    #[command(flatten)]
    places: Places,
    /// The number that is drawn; `muster metrics JOB` has all names
    #[arg(long, value_name = "NAME", default_value = "loss")]
    metric: String,
}

impl Compare {
    pub(crate) async fn run(self) -> Outcome {
        let (steps, mut settings) = (self.places.steps(&self.jobs).await?, Vec::new());
        for job in &self.jobs {
            settings.push(self.settings_of(job).await?);
        }
        super::plot::expect_metric(&steps, &self.metric)?;
        let head: Vec<&str> = [""]
            .into_iter()
            .chain(self.jobs.iter().map(String::as_str))
            .collect();
        let rows = [differences(&settings), reached(&steps)].concat();
        let curves = steps
            .iter()
            .map(|steps| (steps.job.clone(), steps.curve(&self.metric)));
        let curves: Vec<plot::Curve> = curves.collect();
        print_lines([
            show::table(&head, &rows),
            String::new(),
            self.metric,
            plot::plot(&curves),
        ]);
        Ok(ExitCode::SUCCESS)
    }
}

impl Compare {
    /// What decides a job's course: as its cluster has it, or its last checkpoint.
    async fn settings_of(&self, job: &str) -> Result<Settings, Failure> {
        if !self.places.at.finds_no_cluster()
            && let Some(settings) = settings_at(&self.places.at.client_for_job(job)?, job).await
        {
            return Ok(settings);
        }
        Ok(self.places.settings_here(job).unwrap_or_default())
    }
}

/// The settings in which the jobs differ, a row each.
fn differences(settings: &[Settings]) -> Vec<Vec<String>> {
    let row = |key: &str| {
        // What Muster wrote down is long, and says little.
        let is_ours = key.ends_with("digest") || key == "data.reading";
        let value = |one: &Settings| {
            if is_ours {
                cell(one, key)
            } else {
                plain(one.get(key).map_or("", String::as_str))
            }
        };
        [key.to_owned()]
            .into_iter()
            .chain(settings.iter().map(value))
            .collect()
    };
    differing(settings.iter()).into_iter().map(row).collect()
}

/// What the jobs reached, a row for each number.
fn reached(jobs: &[Steps]) -> Vec<Vec<String>> {
    let row = |name: &str, of: &dyn Fn(&Steps) -> Option<f64>| {
        let cells = jobs
            .iter()
            .map(|job| of(job).map(plot::number).unwrap_or_default());
        [name.to_owned()].into_iter().chain(cells).collect()
    };
    let steps = jobs
        .iter()
        .map(|job| job.rows.last().map_or(0, |row| row.step).to_string());
    let mut rows: Vec<Vec<String>> = vec![["steps".to_owned()].into_iter().chain(steps).collect()];
    let is_result = |name: &&str| *name == "loss" || name.starts_with("held_out_");
    for name in names(jobs).into_iter().filter(is_result) {
        rows.push(row(name, &|job| {
            job.curve(name).last().map(|(_, value)| *value)
        }));
    }
    let values = |job: &Steps, name| job.curve(name).into_iter().map(|(_, value)| value);
    for (name, word, best) in [
        (
            "held_out_accuracy",
            "highest",
            f64::max as fn(f64, f64) -> f64,
        ),
        ("held_out_loss", "lowest", f64::min),
    ] {
        if jobs.iter().any(|job| values(job, name).count() > 1) {
            rows.push(row(&format!("{name}, {word}"), &|job| {
                values(job, name).reduce(best)
            }));
        }
    }
    let median = |job: &Steps| {
        let mut speeds: Vec<f64> = job
            .curve("samples_per_s")
            .into_iter()
            .map(|(_, speed)| speed)
            .collect();
        speeds.sort_by(f64::total_cmp);
        speeds.get(speeds.len() / 2).copied()
    };
    rows.push(row("samples/s, median", &median));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_differ_are_told() {
        let job = |rate: &str| {
            let pairs = [("optimizer.learning_rate", rate), ("train.seed", "1")];
            let pairs = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
            Settings::from(pairs)
        };
        let told = differences(&[job("0.1"), job("0.2")]);
        assert_eq!(told, [["optimizer.learning_rate", "0.1", "0.2"]]);
        assert!(differences(&[job("0.1"), job("0.1")]).is_empty());
    }
}
