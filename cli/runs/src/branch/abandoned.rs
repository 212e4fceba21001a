//! The checkpoints that a rewind has abandoned. Their files stay until the user deletes them.

use std::collections::BTreeSet;
use std::path::Path;

use muster_cluster::error_chain;
use muster_job::checkpoint::{self, Description};
use muster_proto::v1;
use muster_rank::folder_of;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::notice::{self, WarningKind};

/// Hides the job's checkpoints after `step` from readers that do not have its log.
pub(super) fn mark(ledger: &v1::LedgerReply, abandoned: &[v1::Manifest], step: u64) {
    let owner = ledger
        .job_spec
        .as_ref()
        .map_or("", |job| job.owner.as_str());
    let is_later =
        |it: &Description| it.manifest.step.0 > step && !it.provenance.is_foreign_to(owner);
    for folder in BTreeSet::from_iter(abandoned.iter().map(folder_of)) {
        if let Err(error) = checkpoint::mark_abandoned(folder, is_later) {
            notice::warn(
                WarningKind::Service,
                &format!(
                    "only the job's log records the rewind until the next checkpoint: {}",
                    error_chain(&error)
                ),
            );
        }
    }
}

/// Checks that the newest model in `folder` is that of `step`, to which the job has gone back.
///
/// # Errors
/// Returns an error if the folder ends with a later checkpoint.
pub fn check_newest(job: &str, folder: &Path, step: u64) -> Result<(), Failure> {
    let mut all = checkpoint::descriptions(&folder.to_string_lossy()).unwrap_or_default();
    match all.pop().filter(|it| it.manifest.step.0 > step) {
        Some(later) => Err(Failure::bad_input(format!(
            "job {job} has gone back to step {step}, but {} ends with the discarded checkpoint of \
             step {}; let the job save a new checkpoint first",
            folder.display(),
            later.manifest.step.0
        ))),
        None => Ok(()),
    }
}

/// Rejects a job's newest checkpoint if it was abandoned after the backup that its log comes from.
///
/// # Errors
/// Returns an error if the checkpoint is marked as abandoned.
pub fn check_unmarked(job: &str, folder: &Path, step: u64) -> Result<(), Failure> {
    let location = folder.to_string_lossy();
    let store = muster_storage::open(&location).ok();
    let listing = store.and_then(|it| it.children().ok()).unwrap_or_default();
    let prefix = format!("step-{step:08}-manifest-");
    let names = listing.objects.iter().map(|it| it.name.as_str());
    let (marks, descriptions): (Vec<&str>, Vec<&str>) = names
        .filter(|name| name.starts_with(&prefix))
        .partition(|name| name.ends_with(".abandoned"));
    if marks.is_empty() || descriptions.len() > marks.len() {
        return Ok(());
    }
    Err(Failure::bad_input(format!(
        "the checkpoint of step {step} was abandoned by a rewind that job {job} has no record of; \
         use the job's newer folder beside {location}, or delete the .abandoned files there"
    )))
}

/// Returns the lines that tell the user where the checkpoints are.
pub fn lines<'a>(abandoned: impl IntoIterator<Item = &'a v1::Manifest>) -> Vec<String> {
    let locations = abandoned.into_iter().flat_map(locations);
    let mut lines: Vec<String> = locations.map(|it| format!("  {it}")).collect();
    if !lines.is_empty() {
        let heading = "abandoned checkpoints, which are kept until you delete these files:";
        lines.insert(0, heading.to_owned());
    }
    lines
}

/// Returns the step and the files of a checkpoint as a JSON object.
#[must_use]
pub fn to_json(manifest: &v1::Manifest) -> Value {
    json!({ "step": manifest.step, "files": locations(manifest) })
}

/// Returns patterns for a checkpoint's files, except those that are known to be deleted.
fn locations(manifest: &v1::Manifest) -> Vec<String> {
    let folder = folder_of(manifest);
    let pattern = format!("step-{:08}-*", manifest.step);
    let holders = manifest.files.iter().flat_map(|file| &file.holders);
    let holders = BTreeSet::from_iter(holders.map(String::as_str));
    let is_here = manifest
        .files
        .iter()
        .any(|it| folder.join(&it.name).exists());
    let is_elsewhere = holders.is_empty() && !folder.parent().is_some_and(Path::is_dir);
    let mut locations = Vec::new();
    if is_here || is_elsewhere {
        locations.push(format!("{}/{pattern}", folder.display()));
    }
    if !holders.is_empty() {
        locations.push(format!(
            "job-{}/{pattern} in the file stores of {}",
            folder.file_name().unwrap_or_default().to_string_lossy(),
            Vec::from_iter(holders).join(", ")
        ));
    }
    locations
}
