//! Derives a job's curves (metric time series) and marks (timeline annotations) from its event log.
//! Each event has a history ID, which increases at each rollback or resubmission.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::BufRead as _;
use std::path::Path;

use muster_proto::event::{Event, EventKind};
use muster_proto::v1::Mark;
use serde::Deserialize;

use crate::curve_set::{BUILT_IN_CURVES, CurveSet, VALIDATION_PREFIX};
use crate::error::Error;
use crate::event_file::EventFile;

/// The number of bytes of the event log to read before storing the results.
const MAX_READ_BYTES: u64 = 8 << 20;

/// Ingests the next events from a job's log, up to byte offset `end`. Returns whether more remain.
pub(crate) fn ingest(curve_set: &mut CurveSet<'_>, events: &Path, end: u64) -> Result<bool, Error> {
    let read_error = |source| Error::Events {
        path: events.to_owned(),
        source,
    };
    let file = EventFile::open(events).map_err(read_error)?;
    let from = curve_set.metadata.position;
    let mut lines = file.reader(from..end);
    let mut line = Vec::new();
    while curve_set.metadata.position - from < MAX_READ_BYTES {
        line.clear();
        let num_bytes = lines.read_until(b'\n', &mut line).map_err(read_error)?;
        if num_bytes == 0 {
            return Ok(false);
        }
        curve_set.metadata.position += num_bytes as u64;
        if let Ok(step) = serde_json::from_slice::<Step>(&line)
            && step.event == "step"
        {
            add_step(curve_set, &step)?;
        } else if let Ok(event) = serde_json::from_slice(&line) {
            add_event(curve_set, &event)?;
        }
        // Other lines are skipped: a newer version may have written an unknown kind of event.
    }
    Ok(curve_set.metadata.position < end)
}

/// The fields of a step event that curves need. Almost all events are steps, and parsing one
/// directly takes a third of the time of parsing a general event.
#[derive(Deserialize)]
struct Step<'a> {
    event: &'a str,
    history: u64,
    step: u64,
    loss: Option<f64>,
    #[serde(borrow)]
    metrics: BTreeMap<Cow<'a, str>, Option<f64>>,
    samples_per_s: Option<f64>,
    learning_rate: Option<f64>,
    grad_norm: Option<f64>,
    contribute_ms: Option<f64>,
    reduce_ms: Option<f64>,
    update_ms: Option<f64>,
}

fn add_step(curve_set: &mut CurveSet<'_>, step: &Step<'_>) -> Result<(), Error> {
    if step.history < curve_set.metadata.history {
        return Ok(());
    }
    curve_set.metadata.step = step.step;
    let values: [_; BUILT_IN_CURVES.len()] = [
        step.loss,
        Some(f64::from(curve_set.metadata.num_ranks)),
        step.samples_per_s,
        step.learning_rate,
        step.grad_norm,
        step.contribute_ms,
        step.reduce_ms,
        step.update_ms,
    ];
    for (name, value) in BUILT_IN_CURVES.into_iter().zip(values) {
        // These are also null if the program does not report them.
        if let Some(value) = value {
            curve_set.append(name, step.step, value)?;
        }
    }
    for (name, value) in &step.metrics {
        // The loss is among the metrics if it is not finite.
        let name = if name != "loss" && BUILT_IN_CURVES.contains(&&**name) {
            &format!("{name} (logged)")
        } else {
            &**name
        };
        // Non-finite numbers are written as JSON null.
        curve_set.append(name, step.step, value.unwrap_or(f64::NAN))?;
    }
    Ok(())
}

fn add_event(curve_set: &mut CurveSet<'_>, event: &Event) -> Result<(), Error> {
    let mark = |kind: &str, step: u64, text: String| Mark {
        time: event.time,
        kind: kind.to_owned(),
        step,
        text,
    };
    let step = curve_set.metadata.step;
    match &event.what {
        EventKind::Evaluated { .. } if event.history < curve_set.metadata.history => {}
        EventKind::Evaluated { step, metrics } => {
            for (name, value) in metrics {
                curve_set.append(&format!("{VALIDATION_PREFIX}{name}"), *step, *value)?;
            }
        }
        EventKind::Submitted { from_step, .. } => {
            start_history(curve_set, event.history, *from_step)?;
            curve_set.mark(mark("begin", *from_step, "submitted".to_owned()));
        }
        EventKind::Generation {
            world_size,
            from_step,
            reason,
            ..
        } => {
            start_history(curve_set, event.history, *from_step)?;
            curve_set.metadata.num_ranks = *world_size;
            let ranks = if *world_size == 1 { "rank" } else { "ranks" };
            let text = format!("{reason} ({world_size} {ranks})");
            curve_set.mark(mark("world", *from_step, text));
        }
        EventKind::Lost {
            rank,
            worker,
            reason,
            planned,
        } => {
            let (kind, verb) = if *planned {
                ("stop", "stopped")
            } else {
                ("lost", "was lost")
            };
            let text = format!("rank {rank} on {worker} {verb}: {reason}");
            curve_set.mark(mark(kind, step, text));
        }
        EventKind::Checkpoint { step, .. } => {
            curve_set.mark(mark("checkpoint", *step, "checkpoint".to_owned()));
        }
        EventKind::Finished {
            state,
            step,
            reason,
            ..
        } => {
            let text = match reason.as_str() {
                "" => state.clone(),
                reason => format!("{state}: {reason}"),
            };
            curve_set.mark(mark("end", *step, text));
        }
        EventKind::Spike {
            step,
            reason,
            skipped,
            ..
        } => {
            let label = if *skipped { "skipped spike" } else { "spike" };
            curve_set.mark(mark("spike", *step, format!("{label}: {reason}")));
        }
        EventKind::Suspended { step, reason } => {
            curve_set.mark(mark("world", *step, reason.clone()));
        }
        EventKind::Damaged { reason, .. }
        | EventKind::Unwritten { reason, .. }
        | EventKind::Stalled { reason, .. }
        | EventKind::Distrusted { reason, .. } => {
            curve_set.mark(mark("fault", step, reason.clone()));
        }
        EventKind::Step { .. } | EventKind::Rank { .. } | EventKind::Partition { .. } => {}
    }
    Ok(())
}

/// Discards the values after `from_step` if `history` has increased.
fn start_history(curve_set: &mut CurveSet<'_>, history: u64, from_step: u64) -> Result<(), Error> {
    if history > curve_set.metadata.history {
        curve_set.metadata.history = history;
        curve_set.truncate(from_step)?;
    }
    Ok(())
}
