//! `muster compare`: shows jobs side by side.

use std::process::ExitCode;

use clap::Args;
use muster_cluster::job::keys;
use muster_runs::settings::{Settings, fetch_settings, local_settings};

use crate::commands::observe::metrics::names;
use crate::failure::Outcome;
use crate::job_handle::{Intent, JobHandle, JobLookup};
use crate::render::output::{escape_control_chars, print_colored};
use crate::render::run_table::{cell, differing_keys};
use crate::render::{plot, show};
use crate::steps::{Steps, display_name};

/// Compare the settings, results and curves of jobs
#[derive(Debug, Args)]
#[command(after_help = "\
Example: muster compare digits digits-2 --metric validation_accuracy")]
pub(crate) struct Compare {
    /// The jobs' names
    #[arg(value_name = "JOB", required = true, num_args = 2..)]
    jobs: Vec<String>,
    #[command(flatten)]
    lookup: JobLookup,
    /// The metric to plot: a column of `muster metrics JOB`, or validation_NAME
    #[arg(long, value_name = "NAME", default_value = "loss")]
    metric: String,
}

impl Compare {
    pub(crate) async fn run(self) -> Outcome {
        let mut steps = Vec::new();
        let mut settings = Vec::new();
        for name in &self.jobs {
            let job = self.lookup.resolve(name, Intent::Read).await?;
            steps.push(Steps::load(&job).await?);
            settings.push(load_settings(&job).await);
        }
        super::plot::require_metric(&steps, &self.metric)?;
        let header: Vec<&str> = [""]
            .into_iter()
            .chain(self.jobs.iter().map(String::as_str))
            .collect();
        let rows = [differences(&settings), results(&steps)].concat();
        let curves = steps
            .iter()
            .map(|steps| (steps.job.clone(), steps.curve(&self.metric)));
        let curves: Vec<plot::Curve> = curves.collect();
        print_colored([
            show::table(&header, &rows),
            String::new(),
            escape_control_chars(&self.metric),
            plot::plot(&curves),
        ]);
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns a job's training settings from its coordinator, or else from its last checkpoint.
async fn load_settings(job: &JobHandle) -> Settings {
    if let Ok(client) = job.client()
        && let Some(settings) = fetch_settings(client, &job.name).await
    {
        return settings;
    }
    job.local_run().and_then(local_settings).unwrap_or_default()
}

/// Returns one row for each setting that differs between the jobs.
fn differences(settings: &[Settings]) -> Vec<Vec<String>> {
    let row = |key: &str| {
        // Digests and the detected parse settings (`data.reading`) are long and uninformative, so
        // they are shortened.
        let is_generated = key.ends_with("digest") || key == keys::built_in::DATA_READING;
        let value = |job_settings: &Settings| {
            if is_generated {
                cell(job_settings, key)
            } else {
                job_settings.get(key).cloned().unwrap_or_default()
            }
        };
        [key.to_owned()]
            .into_iter()
            .chain(settings.iter().map(value))
            .collect()
    };
    differing_keys(settings.iter())
        .into_iter()
        .map(row)
        .collect()
}

/// Returns the jobs' results, one row per metric.
fn results(jobs: &[Steps]) -> Vec<Vec<String>> {
    let row = |name: &str, metric: &dyn Fn(&Steps) -> Option<f64>| {
        let cells = jobs
            .iter()
            .map(|job| metric(job).map(plot::number).unwrap_or_default());
        [name.to_owned()].into_iter().chain(cells).collect()
    };
    let steps = jobs
        .iter()
        .map(|job| job.rows.last().map_or(0, |row| row.step).to_string());
    let mut rows: Vec<Vec<String>> = vec![["steps".to_owned()].into_iter().chain(steps).collect()];
    let is_result = |name: &&str| *name == "loss" || name.starts_with("held_out_");
    for name in names(jobs).into_iter().filter(is_result) {
        rows.push(row(&display_name(jobs, name), &|job| {
            job.curve(name).last().map(|(_, value)| *value)
        }));
    }
    let values = |job: &Steps, name| job.curve(name).into_iter().map(|(_, value)| value);
    for (name, label, best) in [
        (
            "held_out_accuracy",
            "highest",
            f64::max as fn(f64, f64) -> f64,
        ),
        ("held_out_loss", "lowest", f64::min),
        ("held_out_mae", "lowest", f64::min),
        ("held_out_r2", "highest", f64::max),
        ("held_out_rmse", "lowest", f64::min),
    ] {
        if jobs.iter().any(|job| values(job, name).count() > 1) {
            let title = format!("{}, {label}", display_name(jobs, name));
            rows.push(row(&title, &|job| values(job, name).reduce(best)));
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
    fn only_differing_settings_are_listed() {
        let job = |rate: &str| {
            let pairs = [("optimizer.learning_rate", rate), ("train.seed", "1")];
            let pairs = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
            Settings::from(pairs)
        };
        let rows = differences(&[job("0.1"), job("0.2")]);
        assert_eq!(rows, [["optimizer.learning_rate", "0.1", "0.2"]]);
        assert!(differences(&[job("0.1"), job("0.1")]).is_empty());
    }
}
