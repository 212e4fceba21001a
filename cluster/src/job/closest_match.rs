//! Finds "did you mean" suggestions for misspelled names.

/// Returns the known word that is most similar to `word`, if it is close enough to suggest.
///
/// A word is close if it differs only in case, is a prefix (`eps`), is a substring or superstring
/// (`batch_size` for `global_batch_size`), matches the initials (`lr`), or has a
/// Damerau-Levenshtein similarity of at least 60%.
pub(crate) fn closest_match<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    // A long word matches nothing, and comparing it would take quadratic time.
    if word.len() > 60 {
        return None;
    }
    let word = word.to_lowercase().replace('-', "_");
    let mut best = None;
    let mut best_score = 0.6;
    for candidate in candidates {
        let score = similarity(&word, candidate);
        if score > best_score || (best.is_none() && score >= best_score) {
            best = Some(candidate);
            best_score = score;
        }
    }
    best
}

/// Returns a score from 0 (nothing in common) to 1 (equal).
fn similarity(word: &str, candidate: &str) -> f64 {
    let distance = strsim::normalized_damerau_levenshtein(word, candidate);
    let is_substring = |part: &str, text: &str| part.len() >= 3 && text.contains(part);
    let initials: String = candidate
        .split('_')
        .filter_map(|s| s.chars().next())
        .collect();
    if word.len() >= 3 && candidate.starts_with(word) {
        distance.max(0.9)
    } else if is_substring(word, candidate) || is_substring(candidate, word) {
        // Among candidates that share the substring, prefer the one with the fewest extra
        // characters.
        distance.max(0.6 + 0.3 * distance)
    } else if initials.len() >= 2 && initials == word {
        distance.max(0.7)
    } else {
        distance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_substrings_and_initials_match_but_unrelated_words_do_not() {
        let candidates = [
            "epochs",
            "epsilon",
            "global_batch_size",
            "learning_rate",
            "seed",
            "steps",
        ];
        for (word, expected) in [
            ("sed", Some("seed")),
            ("Seed", Some("seed")),
            ("num_epochs", Some("epochs")),
            ("eps", Some("epsilon")),
            ("global-batch-size", Some("global_batch_size")),
            ("batch_size", Some("global_batch_size")),
            ("lr", Some("learning_rate")),
            ("colour", None),
            ("", None),
            ("ä", None),
        ] {
            assert_eq!(closest_match(word, candidates), expected, "{word:?}");
        }
        assert_eq!(closest_match(&"seed".repeat(100), candidates), None);
    }
}
