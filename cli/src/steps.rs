//! Loads the per-step metrics of a job, from a cluster or from the event file of a local
//! `muster train` run. Steps that were rolled back are excluded.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;

use muster_client::json;
use muster_proto::event::{Event, What};

use crate::connect::ReadArguments;
use crate::failure::Failure;
use crate::local::past_runs;
use crate::render::output::eprint_line;

/// The fixed columns of an exported table. A program's metric with one of these names is renamed.
const COLUMNS: [&str; 3] = ["job", "step", "time"];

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
    pub(crate) fn value(&self, place: usize) -> f64 {
        self.values.get(place).copied().unwrap_or(f64::NAN)
    }
}

/// The metrics of all valid steps of a job, in step order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Steps {
    pub(crate) job: String,
    pub(crate) names: Vec<String>,
    pub(crate) rows: Vec<Row>,
    history: u64,
}

impl Steps {
    pub(crate) fn new(job: &str) -> Self {
        Self {
            job: job.to_owned(),
            ..Self::default()
        }
    }

    /// Loads the steps of a job.
    pub(crate) async fn of(
        job: &str,
        at: &ReadArguments,
        state: Option<&Path>,
    ) -> Result<Self, Failure> {
        let past = past_runs::events_of(job, state);
        if at.finds_no_cluster() {
            let path = past.ok_or_else(|| past_runs::unknown(job))?;
            return Self::read(job, &path);
        }
        let mut steps = Self::new(job);
        let mut events = at.client_for_job(job)?.events(job, 0, false);
        loop {
            match (events.next().await, &past) {
                (Ok(Some(record)), _) => {
                    if let Some(event) = json::event(&record) {
                        steps.take(&event);
                    }
                }
                (Ok(None), _) => return Ok(steps),
                // The cluster does not have this job, or has exited.
                (Err(_), Some(path)) => {
                    eprint_line(&format!("{job}: using the local run of `muster train`"));
                    return Self::read(job, path);
                }
                (Err(error), None) => return Err(error.into()),
            }
        }
    }

    fn read(job: &str, path: &Path) -> Result<Self, Failure> {
        let unreadable =
            |error| Failure::failed(format!("cannot read {}: {error}", path.display()));
        let mut steps = Self::new(job);
        for line in BufReader::new(File::open(path).map_err(unreadable)?).lines() {
            // Skip lines that were truncated by a kill.
            if let Ok(event) = serde_json::from_str(&line.map_err(unreadable)?) {
                steps.take(&event);
            }
        }
        Ok(steps)
    }

    pub(crate) fn place(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|known| known == name)
    }

    /// Returns the `(step, value)` points of a metric.
    pub(crate) fn curve(&self, name: &str) -> Vec<(f64, f64)> {
        let place = self.place(name);
        let points = self.rows.iter().filter_map(|row| {
            let value = row.value(place?);
            value.is_finite().then_some((row.step as f64, value))
        });
        points.collect()
    }

    pub(crate) fn put(&mut self, step: u64, time: f64, name: &str, value: f64) {
        let place = self.place(name).unwrap_or_else(|| {
            self.names.push(name.to_owned());
            self.names.len() - 1
        });
        let at = self.rows.partition_point(|row| row.step < step);
        if self.rows.get(at).is_none_or(|row| row.step != step) {
            let values = Vec::new();
            self.rows.insert(at, Row { step, time, values });
        }
        let values = &mut self.rows[at].values;
        if values.len() <= place {
            values.resize(place + 1, f64::NAN);
        }
        values[place] = value;
    }

    fn take(&mut self, event: &Event) {
        match &event.what {
            What::Submitted { from_step, .. } | What::Generation { from_step, .. }
                if event.history > self.history =>
            {
                // A new history voids all steps after the one from which it resumes.
                self.history = event.history;
                self.rows.retain(|row| row.step <= *from_step);
            }
            What::Step { .. } | What::Evaluated { .. } if event.history < self.history => {}
            What::Step {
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
                let known = [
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
                for (name, value) in known {
                    self.put(*step, event.time, name, value);
                }
                for (name, value) in metrics {
                    let is_taken = COLUMNS.contains(&name.as_str())
                        || known.iter().any(|(known, _)| known == name);
                    let own = if is_taken {
                        &format!("own_{name}")
                    } else {
                        name
                    };
                    self.put(*step, event.time, own, *value);
                }
            }
            What::Evaluated { step, metrics } => {
                for (name, value) in metrics {
                    self.put(*step, event.time, &format!("held_out_{name}"), *value);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolled_back_steps_are_excluded() {
        let mut steps = Steps::new("a");
        let mut feed = |history: u64, what: String| {
            let event = format!(r#"{{"time":1.5,"job":"a","history":{history},{what}}}"#);
            steps.take(&serde_json::from_str(&event).unwrap());
        };
        let evaluated = |step: u64| {
            format!(r#""event":"evaluated","step":{step},"metrics":{{"loss":0.{step}}}"#)
        };
        let from = |step: u64| format!(r#""event":"submitted","from_step":{step}"#);
        feed(1, from(0));
        for step in 1..=3 {
            feed(1, evaluated(step));
        }
        feed(2, from(1));
        feed(1, evaluated(4));
        feed(2, evaluated(2));
        assert_eq!(steps.curve("held_out_loss"), [(1.0, 0.1), (2.0, 0.2)]);
        assert_eq!(steps.curve("loss"), []);
    }
}
