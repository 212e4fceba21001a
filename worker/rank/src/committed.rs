//! File operations that follow a checkpoint commit: writing a description of the checkpoint, and
//! removing older checkpoints.

use std::path::Path;

use muster_cluster::error_chain;
use muster_proto::{convert, v1};
use muster_trainer::checkpoint;
use v1::rank_directive::Directive;
use v1::to_rank::Message;

/// Returns the commit notification in `message`, if it contains one.
pub(crate) fn from_message(message: &Message) -> Option<v1::CheckpointCommitted> {
    match message {
        Message::Directive(v1::RankDirective {
            directive: Some(Directive::Committed(committed)),
            ..
        }) => Some(committed.clone()),
        _ => None,
    }
}

/// Writes a checkpoint's description next to its files. Only rank 0 receives the description. A
/// write failure is only logged, because the replicated log has the same information. Returns
/// `false` after such a failure.
pub(crate) fn describe(committed: &v1::CheckpointCommitted, folder: &Path) -> bool {
    let Some(metadata) = &committed.metadata else {
        return true;
    };
    let (Some(manifest), Ok(job)) = (&metadata.manifest, convert::job_name(&metadata.job)) else {
        return true;
    };
    let is_elsewhere =
        |file: &v1::FileRef| !file.holders.is_empty() && !folder.join(&file.name).exists();
    if manifest.files.iter().any(is_elsewhere) {
        return true;
    }
    let description = checkpoint::Description {
        job,
        settings: convert::table_from_proto(metadata.settings.clone().unwrap_or_default()),
        manifest: manifest.clone().into(),
        stamp_ms: metadata.stamp_ms,
    };
    if let Err(error) = checkpoint::describe(folder, &description) {
        let (step, error) = (description.manifest.step.0, error_chain(&error));
        tracing::warn!(
            step,
            error,
            "cannot write the description of a committed checkpoint next to its files"
        );
        return false;
    }
    true
}

/// Removes the files of checkpoints that are not retained.
pub(crate) fn remove_retired(committed: &v1::CheckpointCommitted, folder: &Path) {
    // A folder that is not shared may not exist on this machine.
    if let Err(error) = checkpoint::remove_retired(folder, &committed.keep)
        && (checkpoint::is_bucket(folder) || folder.exists())
    {
        tracing::warn!(
            error = error_chain(&error),
            "old checkpoint files could not be removed"
        );
    }
}
