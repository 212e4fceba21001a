//! Loads the per-step metrics of a job, from a cluster or from the event file of a local
//! `muster train` run. Steps that were rolled back are excluded.

use std::fs::File;
use std::io::{BufRead as _, BufReader};

use muster_client::json;
use muster_proto::event::{Event, EventKind};
use muster_runs::past_runs;
use muster_runs::stored_run::StoredRun;

use crate::failure::Failure;
use crate::job_handle::{Intent, JobHandle, JobLookup, Location};

/// The columns that every exported table has. A user-defined metric with one of these names gets
/// the prefix `own_`.
const FIXED_COLUMNS: [&str; 3] = ["job", "step", "time"];

/// The prefix of validation metrics in [`Steps::names`]. Programs depend on it in exported tables.
const EXPORTED_PREFIX: &str = "held_out_";
/// The prefix of validation metrics that people type and read.
const DISPLAYED_PREFIX: &str = "validation_";

/// One step's metric values, indexed like [`Steps::names`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Row {
    pub(crate) step: u64,
    /// Seconds since the epoch.
    pub(crate) time: f64,
    values: Vec<f64>,
}

impl Row {
    /// Returns the value at this index, or NaN if the step has none.
    pub(crate) fn value(&self, index: usize) -> f64 {
        self.values.get(index).copied().unwrap_or(f64::NAN)
    }
}

/// The metrics of all steps of a job that were not rolled back, in step order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Steps {
    pub(crate) job: String,
    pub(crate) names: Vec<String>,
    pub(crate) rows: Vec<Row>,
    /// The job's latest history id, which increases at each rollback or resubmission.
    history: u64,
}

impl Steps {
    pub(crate) fn new(job: &str) -> Self {
        Self {
            job: job.to_owned(),
            ..Self::default()
        }
    }

    /// Loads the steps of the jobs with these names.
    pub(crate) async fn load_all(
        lookup: &JobLookup,
        names: &[String],
    ) -> Result<Vec<Self>, Failure> {
        let mut steps = Vec::new();
        for name in names {
            steps.push(Self::load(&lookup.resolve(name, Intent::Read).await?).await?);
        }
        Ok(steps)
    }

    /// Loads the steps of a job.
    pub(crate) async fn load(job: &JobHandle) -> Result<Self, Failure> {
        if let Location::Stored(run) = &job.location {
            return Self::read(run);
        }
        let mut steps = Self::new(&job.name);
        let mut events = job.client()?.events(&job.name, 0, false);
        loop {
            match (events.next().await, job.local_run()) {
                (Ok(Some(record)), _) => {
                    if let Some(event) = json::event(&record) {
                        steps.record(&event);
                    }
                }
                (Ok(None), _) => return Ok(steps),
                // The run's coordinator has exited meanwhile.
                (Err(_), Some(run)) => return Self::read(run),
                (Err(error), None) => return Err(error.into()),
            }
        }
    }

    fn read(run: &StoredRun) -> Result<Self, Failure> {
        let job = &run.name;
        let path = past_runs::events_in(&run.folder, job);
        let path = &path.ok_or_else(|| past_runs::unknown_job_error(job))?;
        let read_error =
            |error| Failure::failed(format!("cannot read {}: {error}", path.display()));
        let mut steps = Self::new(job);
        for line in BufReader::new(File::open(path).map_err(read_error)?).lines() {
            // Skip lines that a crash left truncated.
            if let Ok(event) = serde_json::from_str(&line.map_err(read_error)?) {
                steps.record(&event);
            }
        }
        Ok(steps)
    }

    pub(crate) fn metric_index(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|other| other == name)
    }

    /// Returns the index of the metric with this exact name, or else with this [`display_name`].
    pub(crate) fn find_metric(&self, name: &str) -> Option<usize> {
        self.metric_index(name).or_else(|| {
            let metric = name.strip_prefix(DISPLAYED_PREFIX)?;
            self.metric_index(&format!("{EXPORTED_PREFIX}{metric}"))
        })
    }

    /// Returns the `(step, value)` points of the metric that [`Self::find_metric`] selects.
    pub(crate) fn curve(&self, name: &str) -> Vec<(f64, f64)> {
        let index = self.find_metric(name);
        let points = self.rows.iter().filter_map(|row| {
            let value = row.value(index?);
            value.is_finite().then_some((row.step as f64, value))
        });
        points.collect()
    }

    pub(crate) fn insert(&mut self, step: u64, time: f64, name: &str, value: f64) {
        let index = self.metric_index(name).unwrap_or_else(|| {
            self.names.push(name.to_owned());
            self.names.len() - 1
        });
        let row_index = self.rows.partition_point(|row| row.step < step);
        if self.rows.get(row_index).is_none_or(|row| row.step != step) {
            let values = Vec::new();
            self.rows.insert(row_index, Row { step, time, values });
        }
        let values = &mut self.rows[row_index].values;
        if values.len() <= index {
            values.resize(index + 1, f64::NAN);
        }
        values[index] = value;
    }

    fn record(&mut self, event: &Event) {
        match &event.what {
            EventKind::Submitted { from_step, .. } | EventKind::Generation { from_step, .. }
                if event.history > self.history =>
            {
                // The job was rolled back or resubmitted. Discard all steps after the point from
                // which the job resumes.
                self.history = event.history;
                self.rows.retain(|row| row.step <= *from_step);
            }
            EventKind::Step { .. } | EventKind::Evaluated { .. }
                if event.history < self.history => {}
            EventKind::Step {
                step,
                loss,
                metrics,
                samples_per_s,
                learning_rate,
                grad_norm,
                wall_ms,
                contribute_ms,
                data_ms,
                reduce_ms,
                update_ms,
                ..
            } => {
                let builtin = [
                    ("loss", *loss),
                    ("learning_rate", *learning_rate),
                    ("grad_norm", *grad_norm),
                    ("samples_per_s", *samples_per_s),
                    ("wall_ms", *wall_ms),
                    ("contribute_ms", *contribute_ms),
                    ("data_ms", *data_ms),
                    ("reduce_ms", *reduce_ms),
                    ("update_ms", *update_ms),
                ];
                for (name, value) in builtin {
                    self.insert(*step, event.time, name, value);
                }
                for (name, value) in metrics.iter().filter(|(name, _)| *name != "loss") {
                    let is_reserved = FIXED_COLUMNS.contains(&name.as_str())
                        || builtin.iter().any(|(key, _)| key == name);
                    let column = if is_reserved {
                        &format!("own_{name}")
                    } else {
                        name
                    };
                    self.insert(*step, event.time, column, *value);
                }
            }
            EventKind::Evaluated { step, metrics } => {
                for (name, value) in metrics {
                    let column = format!("{EXPORTED_PREFIX}{name}");
                    self.insert(*step, event.time, &column, *value);
                }
            }
            _ => {}
        }
    }
}

/// Returns a metric's name for people: `validation_loss` for `held_out_loss`, unless one of the
/// jobs logs a metric of its own under that name.
pub(crate) fn display_name(jobs: &[Steps], name: &str) -> String {
    name.strip_prefix(EXPORTED_PREFIX)
        .map(|metric| format!("{DISPLAYED_PREFIX}{metric}"))
        .filter(|displayed| jobs.iter().all(|job| job.metric_index(displayed).is_none()))
        .unwrap_or_else(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_metric_has_two_names() {
        let mut steps = Steps::new("a");
        steps.insert(1, 0.0, "held_out_loss", 0.5);
        assert_eq!(steps.curve("held_out_loss"), [(1.0, 0.5)]);
        assert_eq!(steps.curve("validation_loss"), [(1.0, 0.5)]);
        assert_eq!(steps.find_metric("validation_accuracy"), None);
        assert_eq!(display_name(&[steps], "held_out_loss"), "validation_loss");
    }

    #[test]
    fn own_metric_keeps_its_validation_name() {
        let mut steps = Steps::new("a");
        steps.insert(1, 0.0, "held_out_loss", 0.5);
        steps.insert(1, 0.0, "validation_loss", 2.0);
        assert_eq!(steps.curve("held_out_loss"), [(1.0, 0.5)]);
        assert_eq!(steps.curve("validation_loss"), [(1.0, 2.0)]);
        assert_eq!(display_name(&[steps], "held_out_loss"), "held_out_loss");
    }

    #[test]
    fn rolled_back_steps_are_excluded() {
        let mut steps = Steps::new("a");
        let mut record_event = |history: u64, fields: String| {
            let event = format!(r#"{{"time":1.5,"job":"a","history":{history},{fields}}}"#);
            steps.record(&serde_json::from_str(&event).unwrap());
        };
        let evaluated = |step: u64| {
            format!(r#""event":"evaluated","step":{step},"metrics":{{"loss":0.{step}}}"#)
        };
        let from = |step: u64| format!(r#""event":"submitted","from_step":{step}"#);
        record_event(1, from(0));
        for step in 1..=3 {
            record_event(1, evaluated(step));
        }
        record_event(2, from(1));
        record_event(1, evaluated(4));
        record_event(2, evaluated(2));
        assert_eq!(steps.curve("held_out_loss"), [(1.0, 0.1), (2.0, 0.2)]);
        assert_eq!(steps.curve("loss"), []);
    }
}
