//! What the events of a job add to its curves.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use muster_proto::event::{Event, What};
use muster_proto::v1::Mark;
use serde::Deserialize;

use crate::error::Error;
use crate::owner::Owner;

/// How much of a file is read before what it adds is stored.
const MAX_READ_BYTES: u64 = 8 << 20;

/// Takes the next events of a job's file up to a place in it. Returns whether there are more.
pub(crate) fn take(owner: &mut Owner<'_>, events: &Path, end: u64) -> Result<bool, Error> {
    let unreadable = |source| Error::Events {
        path: events.to_owned(),
        source,
    };
    let mut file = File::open(events).map_err(unreadable)?;
    let from = owner.facts.position;
    file.seek(SeekFrom::Start(from)).map_err(unreadable)?;
    let mut lines = BufReader::new(file.take(end - from));
    let mut line = Vec::new();
    while owner.facts.position - from < MAX_READ_BYTES {
        line.clear();
        let num_bytes = lines.read_until(b'\n', &mut line).map_err(unreadable)?;
        if num_bytes == 0 {
            return Ok(false);
        }
        owner.facts.position += num_bytes as u64;
        if let Ok(step) = serde_json::from_slice::<Step>(&line)
            && step.event == "step"
        {
            add_step(owner, &step)?;
        } else if let Ok(event) = serde_json::from_slice(&line) {
            add(owner, &event)?;
        }
        // A later build may have written an event that this one does not know.
    }
    Ok(owner.facts.position < end)
}

/// A step's event without the rest. Nearly all events are steps, and one whose kind is known beforehand is read in a third of
/// the time.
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

fn add_step(owner: &mut Owner<'_>, step: &Step<'_>) -> Result<(), Error> {
    if step.history < owner.facts.history {
        return Ok(());
    }
    owner.facts.step = step.step;
    let known = [
        ("loss", step.loss),
        ("ranks", Some(f64::from(owner.facts.num_ranks))),
        ("samples/s", step.samples_per_s),
        ("learning rate", step.learning_rate),
        ("gradient norm", step.grad_norm),
        ("contribute ms", step.contribute_ms),
        ("reduce ms", step.reduce_ms),
        ("update ms", step.update_ms),
    ];
    let own = step.metrics.iter().map(|(name, value)| (&**name, *value));
    for (name, value) in known.into_iter().chain(own) {
        // A number that is not finite is written as none.
        owner.put(name, step.step, value.unwrap_or(f64::NAN))?;
    }
    Ok(())
}

fn add(owner: &mut Owner<'_>, event: &Event) -> Result<(), Error> {
    let mark = |kind: &str, step: u64, text: String| Mark {
        time: event.time,
        kind: kind.to_owned(),
        step,
        text,
    };
    let step = owner.facts.step;
    match &event.what {
        What::Evaluated { .. } if event.history < owner.facts.history => {}
        What::Evaluated { step, metrics } => {
            for (name, value) in metrics {
                owner.put(&format!("held-out {name}"), *step, *value)?;
            }
        }
        What::Submitted { from_step, .. } => {
            begin_history(owner, event.history, *from_step)?;
            owner.mark(mark("begin", *from_step, "submitted".to_owned()));
        }
        What::Generation {
            world_size,
            from_step,
            reason,
            ..
        } => {
            begin_history(owner, event.history, *from_step)?;
            owner.facts.num_ranks = *world_size;
            let ranks = if *world_size == 1 { "rank" } else { "ranks" };
            let text = format!("{world_size} {ranks}: {reason}");
            owner.mark(mark("world", *from_step, text));
        }
        What::Lost {
            rank,
            worker,
            reason,
        } => {
            let text = format!("rank {rank} on {worker} is lost: {reason}");
            owner.mark(mark("lost", step, text));
        }
        What::Checkpoint { step, .. } => {
            owner.mark(mark("checkpoint", *step, "checkpoint".to_owned()));
        }
        What::Finished {
            state,
            step,
            reason,
            ..
        } => {
            let text = match reason.as_str() {
                "" => state.clone(),
                reason => format!("{state}: {reason}"),
            };
            owner.mark(mark("end", *step, text));
        }
        What::Damaged { reason, .. }
        | What::Unwritten { reason, .. }
        | What::Distrusted { reason, .. } => owner.mark(mark("fault", step, reason.clone())),
        What::Step { .. } | What::Rank { .. } | What::Partition { .. } => {}
    }
    Ok(())
}

/// What an older history has above the step from which a new one goes on is void.
fn begin_history(owner: &mut Owner<'_>, history: u64, from_step: u64) -> Result<(), Error> {
    if history > owner.facts.history {
        owner.facts.history = history;
        owner.cut(from_step)?;
    }
    Ok(())
}
