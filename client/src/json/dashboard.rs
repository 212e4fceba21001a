//! The JSON that only the dashboard serves. Commands in it are masked, because pages are shared.

use std::collections::BTreeMap;

use muster_cluster::job::arguments::{mask_command, mask_text, split_command};
use muster_cluster::job::{JobKind, Table, keys, source};
use muster_proto::{convert, v1};
use serde_json::{Value, json};

use super::{job, job_summary, seconds};
use crate::reasons::plain;

const MS_PER_HOUR: f64 = 3_600_000.0;

/// Returns [`job_summary`] with the name of the job's sweep, and its total running time.
#[must_use]
pub fn job_row(view: &v1::JobView) -> Value {
    let mut row = job_summary(view);
    add_row_fields(&mut row, view);
    row
}

fn add_row_fields(row: &mut Value, view: &v1::JobView) {
    row["reason"] = json!(plain(&view.reason));
    row["sweep"] = json!(view.source.get(source::SWEEP));
    let queue = view.queue.as_ref();
    let total_ms = queue.map(|queue| queue.run_ms.saturating_add(queue.resumed_run_ms));
    row["total_run_time_s"] = json!(total_ms.map(seconds));
}

/// Returns [`job`] with the fields of [`job_row`], and those that only the job's page needs.
#[must_use]
pub fn job_page(view: &v1::JobView) -> Value {
    let mut view = view.clone();
    let mask = |text: &mut String| *text = mask_text(text);
    for revision in &mut view.revisions {
        revision.command = mask_command(&revision.command);
        revision.changes.iter_mut().for_each(mask);
    }
    view.untrained_changes.iter_mut().for_each(mask);
    for world in &mut view.ledger {
        world.reason = plain(&mask_text(&world.reason));
    }
    let mut page = job(&view);
    add_row_fields(&mut page, &view);
    page["removal_round"] = json!(view.removal_round);
    page["mean_step_us"] = json!((view.mean_step_us > 0).then_some(view.mean_step_us));
    page["scale_limit"] = json!(view.scale_limit);
    let failure = view.outcome.as_ref().and_then(|it| it.program_failure);
    page["failed_rank"] = json!(failure.map(|it| it.rank));
    page["shared_folder_workers"] = json!(Vec::from_iter(view.program_folders.keys()));
    page
}

/// Returns the text of a job's notable event. That of a new world may quote the job's command.
#[must_use]
pub fn mark_text(mark: &v1::Mark) -> String {
    if mark.kind == "world" {
        plain(&mask_text(&mark.text))
    } else {
        plain(&mark.text)
    }
}

/// Returns what a job runs, and its final metrics. `hyperparameters` has the settings that affect
/// its results, and one entry for each argument. Returns `None` if the spec cannot be read.
#[must_use]
pub fn job_settings(ledger: &v1::LedgerReply) -> Option<Value> {
    let spec = convert::job_from_proto(ledger.job_spec.clone()?).ok()?;
    let table = spec.table();
    let command = table.strings(keys::program::COMMAND).ok();
    let command = command.as_deref().map(mask_command);
    let mut hyperparameters = masked_values(&table.settings());
    if let Some(command) = &command {
        // A JSON list of strings is also valid TOML.
        hyperparameters.insert(
            keys::program::COMMAND.to_string(),
            json!(command).to_string(),
        );
        split_command(&mut hyperparameters);
    }
    let kind = match spec.kind() {
        JobKind::BuiltIn => "built-in",
        JobKind::Script => "script",
        JobKind::Run | JobKind::Groups => "run",
    };
    Some(json!({
        "kind": kind,
        "command": command,
        "settings": masked_values(table),
        "hyperparameters": hyperparameters,
        "results": ledger.outcome.as_ref().map(|outcome| &outcome.metrics),
    }))
}

/// Returns a table's values, without the command and the source.
fn masked_values(table: &Table) -> BTreeMap<String, String> {
    let entries = table.iter();
    let shown = entries.filter(|(key, _)| {
        *key != keys::program::COMMAND.path() && !key.starts_with(source::PREFIX)
    });
    let masked = shown.map(|(key, entry)| (key.to_owned(), mask_text(&entry.text)));
    masked.collect()
}

/// Converts an autoscaler's report to JSON.
#[must_use]
pub fn pools(report: &v1::PoolsReport) -> Value {
    let pool = |pool: &v1::PoolStatus| {
        let error = json!({ "message": pool.last_error, "time": seconds(pool.last_error_ms) });
        json!({
            "pool": pool.name,
            "machines": pool.machines,
            "max_machines": pool.max_machines,
            "machine_hours": pool.machine_ms as f64 / MS_PER_HOUR,
            "max_machine_hours": pool.max_machine_ms.map(|ms| ms as f64 / MS_PER_HOUR),
            "obstacle": (!pool.obstacle.is_empty()).then_some(&pool.obstacle),
            "last_error": (!pool.last_error.is_empty()).then_some(error),
        })
    };
    json!({
        "pools": Vec::from_iter(report.pools.iter().map(pool)),
        "kept_machines": report.kept_machines,
    })
}
