//! A local copy of the metric curves of a job or machine, updated incrementally.

use std::collections::BTreeMap;

use muster_proto::v1::{CurvesKnown, CurvesRequest, Mark};
use serde_json::{Value, json};

use crate::client::Client;
use crate::error::Error;

/// The `kind` value of a checkpoint mark. If several checkpoint marks are consecutive, only the
/// last is kept.
const CHECKPOINT_KIND: &str = "checkpoint";

/// The maximum number of marks to keep. The oldest are dropped first.
const MAX_MARKS: usize = 500;

/// The source of a set of curves.
#[derive(Clone, Debug)]
pub enum CurveSource {
    /// A job. Its curves are indexed by step.
    Job(String),
    /// A worker's machine. Its curves are indexed by seconds since the Unix epoch.
    Worker(String),
}

/// The metric curves of a job or machine, and their marks. A mark is an event, such as a
/// checkpoint, that is shown on the curves.
#[derive(Clone, Debug, Default)]
pub struct Curves {
    curves: BTreeMap<String, Vec<(u64, f32)>>,
    marks: Vec<Mark>,
    /// Identifies the data already received, so that a request fetches only what is new.
    cursor: Option<CurvesKnown>,
    search: String,
    max_curves: u32,
    omitted: Vec<String>,
    unstored: Vec<String>,
}

/// The changes from one update.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CurveChanges {
    /// The curves that changed, each with the number of leading points that are unchanged.
    pub curves: Vec<(String, usize)>,
    /// The events since the previous update.
    pub marks: Vec<Mark>,
}

impl CurveChanges {
    /// Whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.curves.is_empty() && self.marks.is_empty()
    }
}

impl Curves {
    /// Returns curves that fetch only some metrics. See [`CurvesRequest`] for the two arguments.
    #[must_use]
    pub fn limited(search: String, max_curves: u32) -> Self {
        Self {
            search,
            max_curves,
            ..Self::default()
        }
    }

    /// Returns the metrics that exceed the limit of [`Self::limited`].
    #[must_use]
    pub fn omitted(&self) -> &[String] {
        &self.omitted
    }

    /// Returns the first metrics that have no curve, because the job has logged too many names.
    #[must_use]
    pub fn unstored(&self) -> &[String] {
        &self.unstored
    }

    /// Fetches and applies the changes since the previous update.
    ///
    /// # Errors
    /// Returns an error if no coordinator responds or the request is rejected.
    pub async fn update(
        &mut self,
        client: &Client,
        source: &CurveSource,
    ) -> Result<CurveChanges, Error> {
        let (job, worker) = match source {
            CurveSource::Job(job) => (job.clone(), String::new()),
            CurveSource::Worker(worker) => (String::new(), worker.clone()),
        };
        let reply = client.curves(CurvesRequest {
            job,
            worker,
            known: self.cursor.clone(),
            search: self.search.clone(),
            max_curves: self.max_curves,
            ..CurvesRequest::default()
        });
        let reply = reply.await?;
        let mut changes = CurveChanges::default();
        for curve in reply.curves {
            let points = self.curves.entry(curve.name.clone()).or_default();
            // `adds` means that the reply is incremental. `at` holds the positions of its points.
            let num_unchanged = match (reply.adds, curve.at.first()) {
                (true, Some(first)) => points.partition_point(|(position, _)| position < first),
                // The response came from another coordinator that is lagging.
                (true, None) => points.len(),
                (false, _) => 0,
            };
            points.truncate(num_unchanged);
            points.extend(curve.at.into_iter().zip(curve.mean));
            changes.curves.push((curve.name, num_unchanged));
        }
        changes.marks = reply.marks;
        for mark in &changes.marks {
            // Keep only the last of consecutive checkpoints.
            let last = self.marks.last();
            if mark.kind == CHECKPOINT_KIND && last.is_some_and(|last| last.kind == CHECKPOINT_KIND)
            {
                self.marks.pop();
            }
            self.marks.push(mark.clone());
        }
        let surplus = self.marks.len().saturating_sub(MAX_MARKS);
        self.marks.drain(..surplus);
        self.cursor = reply.known;
        self.omitted = reply.omitted;
        self.unstored = reply.unstored;
        Ok(changes)
    }

    /// Returns a curve's positions and values, or an empty slice if there is no such curve.
    #[must_use]
    pub fn points(&self, name: &str) -> &[(u64, f32)] {
        self.curves.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the names of all curves.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.curves.keys().map(String::as_str)
    }

    /// Returns the events, oldest first.
    #[must_use]
    pub fn marks(&self) -> &[Mark] {
        &self.marks
    }

    /// Converts an update to JSON: for each curve, the number of unchanged points and the points
    /// after them, plus the new marks.
    #[must_use]
    pub fn changes_to_json(&self, changes: &CurveChanges) -> Value {
        let curve = |(name, num_unchanged): &(String, usize)| {
            let points = &self.points(name)[*num_unchanged..];
            (
                name.clone(),
                json!({ "from": num_unchanged, "points": points }),
            )
        };
        let curves: serde_json::Map<String, Value> = changes.curves.iter().map(curve).collect();
        let marks = changes.marks.iter();
        let marks = marks.map(|mark| {
            let text = crate::json::mark_text(mark);
            json!({ "time": mark.time, "kind": mark.kind, "step": mark.step, "text": text })
        });
        json!({ "curves": curves, "marks": marks.collect::<Vec<_>>() })
    }
}
