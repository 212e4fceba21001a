//! The settings that affect a job's results, as commands list and compare them.

use std::collections::BTreeMap;
use std::fs;

use muster_client::Client;
use muster_proto::v1;

use crate::past_runs;
use crate::stored_run::StoredRun;

/// The settings that affect a job's results, by key. Empty if they are unknown.
pub type Settings = BTreeMap<String, String>;

/// The file in a local run's directory that saves replaying its log. It has the size of the run's
/// events, and its settings at that time.
const SETTINGS_FILE: &str = "settings.json";

/// Returns a local run's settings from its last checkpoint, or else from its log.
#[must_use]
pub fn local_settings(run: &StoredRun) -> Option<Settings> {
    let saved = past_runs::saved_settings(run.folder.parent()?, &run.name);
    saved.or_else(|| recorded_settings(run)).or_else(|| {
        let spec = run.read().ok()?.spec;
        let settings = spec.table().settings().with_masked_secrets();
        let entries = settings.iter();
        Some(
            entries
                .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
                .collect(),
        )
    })
}

/// Records the settings of a local run that has ended. A failure only makes listing it slower.
pub async fn record_settings(run: &StoredRun, client: &Client) {
    if let Some(record) = event_bytes(run).zip(fetch_settings(client, &run.name).await) {
        let _ = fs::write(
            run.folder.join(SETTINGS_FILE),
            serde_json::json!(record).to_string(),
        );
    }
}

fn recorded_settings(run: &StoredRun) -> Option<Settings> {
    let text = fs::read(run.folder.join(SETTINGS_FILE)).ok()?;
    let (num_bytes, settings) = serde_json::from_slice(&text).ok()?;
    (event_bytes(run) == Some(num_bytes)).then_some(settings)
}

fn event_bytes(run: &StoredRun) -> Option<u64> {
    let events = past_runs::events_in(&run.folder, &run.name)?;
    Some(events.metadata().ok()?.len())
}

/// Fetches a job's settings from its cluster.
pub async fn fetch_settings(client: &Client, job: &str) -> Option<Settings> {
    let spec = client.ledger(job).await.ok()?.job_spec?;
    let entries = spec.table?.entries.into_iter();
    // `decides` is the part of the job that a setting affects.
    let result_affecting = entries.filter(|(_, entry)| entry.decides() != v1::Decides::Nothing);
    Some(
        result_affecting
            .map(|(key, entry)| (key, entry.text))
            .collect(),
    )
}
