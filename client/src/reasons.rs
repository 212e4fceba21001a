//! Rewords the reasons that coordinators and ranks give. Their text is stored and part of the JSON
//! output, so it keeps internal terms that mean nothing to a user.

/// Phrases with internal terms, and their replacements.
const PHRASES: [(&str, &str); 8] = [
    ("it had no world", "it was waiting in the queue"),
    ("it left the world", "it left the job"),
    ("a newer world is starting", "the job's ranks are changing"),
    ("this generation was revoked", "the job's ranks changed"),
    ("its generation was revoked", "the job's ranks changed"),
    ("this world starts at", "the other ranks start at"),
    ("this world has no", "these ranks have no"),
    ("this world's store", "the job's store"),
];

/// The start of the reason for the world that applies a program's own shards and seed.
const PROGRAM_SETTINGS: &str = "the program uses shards=";

/// Returns a reason without internal terms.
#[must_use]
pub fn plain(reason: &str) -> String {
    let replace = |text: String, (phrase, plain): &(&str, &str)| text.replace(phrase, plain);
    PHRASES.iter().fold(reason.to_owned(), replace)
}

/// Like [`plain`], but does not name the rank of a local run that has only one.
#[must_use]
pub fn plain_for_ranks(reason: &str, num_ranks: u32) -> String {
    match num_ranks {
        1 => plain(reason).replace("rank 0 on worker-0: its program", "the program"),
        _ => plain(reason),
    }
}

/// Returns the cause of a world, or `None` if it only applies the program's own settings.
#[must_use]
pub fn without_program_settings(cause: &str) -> Option<&str> {
    if cause.starts_with(PROGRAM_SETTINGS) {
        cause.split_once("; ").map(|(_, rest)| rest)
    } else {
        Some(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rank_is_not_named() {
        let reason = "rank 0 on worker-0: its program exited with code 1";
        assert_eq!(plain_for_ranks(reason, 1), "the program exited with code 1");
        assert_eq!(plain_for_ranks(reason, 2), reason);
    }

    #[test]
    fn programs_own_settings_are_shown_only_if_they_idle_ranks() {
        let settings = "the program uses shards=2, seed=7";
        assert_eq!(without_program_settings(settings), None);
        let idle = format!("{settings}; using only 2");
        assert_eq!(without_program_settings(&idle), Some("using only 2"));
        assert_eq!(without_program_settings("a; b"), Some("a; b"));
    }
}
