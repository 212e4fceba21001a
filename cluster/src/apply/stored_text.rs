//! Sentences that `apply` writes into the replicated state.
//!
//! Their wording is part of the on-disk format, because a replica generates them again whenever it
//! replays the log. The reason for each new world is hashed into the job's ledger (its hash-chained
//! list of worlds), so a different wording would change the ledger hash of an existing job. Never
//! change these sentences; a new wording must be selected by the log entry, like
//! `digests_variables` of `Command::StartWorld`. Nothing here uses a `Display` implementation, so
//! that error messages can be reworded freely.

use crate::job::table::Entry;
use crate::job::{Change, keys};

/// The outcome's reason for a job that was stopped while it was queued.
pub(super) const STOPPED_WHILE_QUEUED: &str = "it had no world";

/// The addition to the reason of a job's first world after a backup was restored.
pub(super) const RESTORED: &str = "the cluster was restored from a backup, so the job may repeat work that it did after the backup";

/// The reason for restarting a job whose ranks are ahead of the log.
pub(super) const LOST_RECORDS: &str = "the coordinators have lost their latest records of this job, so it restarts from its last checkpoint, if any";

/// Returns the reason for stopping a job that has adopted the checkpoint of `step`.
pub(super) fn adopted(step: u64) -> String {
    format!("adopted the checkpoint of step {step}, whose record the coordinators had lost")
}

/// The addition to that reason if the job was submitted with other settings in the meantime.
pub(super) const OTHER_SETTINGS: &str =
    "it was written with other settings, so submit the job again with the ones that you want";

/// Appends the reason that the ranks reported, if any, to the queue's reason for stopping a job.
pub(super) fn joined(eviction: &str, reported: &str) -> String {
    match reported {
        "" => eviction.to_owned(),
        _ => format!("{eviction}; {reported}"),
    }
}

/// Appends the settings that changed since the previous world to the new world's reason.
pub(super) fn with_changes(reason: String, changes: &[Change]) -> String {
    if changes.is_empty() {
        return reason;
    }
    let changes: Vec<String> = changes.iter().map(describe).collect();
    format!("{reason}; {}", changes.join(", "))
}

fn describe(change: &Change) -> String {
    fn value(entry: Option<&Entry>) -> &str {
        entry.map_or("not set", |entry| &entry.text)
    }
    match change.key.as_str() {
        keys::built_in::DATA_DIGEST => "the data file changed since the job began".to_owned(),
        keys::built_in::MODEL_DIGEST => {
            "the model of model.from is another one than when the job began".to_owned()
        }
        keys::built_in::DATA_READING => "the data file is read in another way now".to_owned(),
        key => {
            let old = value(change.old.as_ref());
            let new = value(change.new.as_ref());
            format!("{key} was {old} and is {new} now")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Affects;

    #[test]
    fn hashed_sentences_match_the_released_wording() {
        let entry = |text: &str| Entry {
            text: text.to_owned(),
            affects: Affects::Steps,
        };
        let change = |key: &str, old: Option<&str>, new: Option<&str>| Change {
            key: key.to_owned(),
            old: old.map(entry),
            new: new.map(entry),
        };
        let changes = [
            change("data.digest", Some("a"), Some("b")),
            change("data.reading", Some("a"), Some("b")),
            change("model.from_digest", Some("a"), Some("b")),
            change("train.epochs", Some("2"), None),
            change("train.steps", None, Some("9")),
        ];
        assert_eq!(with_changes("r".to_owned(), &[]), "r");
        assert_eq!(
            with_changes("r".to_owned(), &changes),
            "r; the data file changed since the job began, the data file is read in another way \
             now, the model of model.from is another one than when the job began, train.epochs \
             was 2 and is not set now, train.steps was not set and is 9 now"
        );
        assert_eq!(STOPPED_WHILE_QUEUED, "it had no world");
    }
}
