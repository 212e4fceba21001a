//! The settings that affect a job's results, as commands list and compare them.

use std::collections::BTreeMap;

use muster_client::Client;
use muster_proto::v1;

use crate::past_runs;
use crate::stored_run::StoredRun;

/// The settings that affect a job's results, by key. Empty if they are unknown.
pub type Settings = BTreeMap<String, String>;

/// Returns a local run's settings from its last checkpoint, or else from its log.
#[must_use]
pub fn local_settings(run: &StoredRun) -> Option<Settings> {
    past_runs::saved_settings(run.folder.parent()?, &run.name).or_else(|| {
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
