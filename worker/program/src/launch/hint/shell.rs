//! Splits a shell script or a command into words. Quotes are dropped, and nothing is expanded.

/// The texts with which a shell script finds its own directory.
const OWN_PATH_WORDS: [&str; 3] = ["$0", "${0", "BASH_SOURCE"];

/// Iterates over the words outside comments. `${NAME}` becomes `$` and `NAME`.
pub(super) fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| c.is_whitespace() || "\"'`;|&()<>={}\\".contains(c);
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    lines
        .flat_map(move |line| line.split(is_separator))
        .filter(|word| !word.is_empty())
}

/// Iterates over the parts of those words that may be the name of a file.
pub(crate) fn file_names(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| !c.is_alphanumeric() && !"._-".contains(c);
    words(text).flat_map(move |word| word.split(is_separator))
}

/// Iterates over the names of the variables that a script may expand.
pub(crate) fn variable_names(text: &str) -> impl Iterator<Item = &str> {
    let expansions = text.split('$').skip(1);
    let names = expansions.filter_map(|rest| {
        let is_end = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        rest.trim_start_matches('{').split(is_end).next()
    });
    names.filter(|name| name.starts_with(|c: char| c.is_ascii_alphabetic()))
}

/// Whether a script looks up its own path.
pub(crate) fn uses_own_path(text: &str) -> bool {
    OWN_PATH_WORDS.iter().any(|word| text.contains(word))
}

/// Whether a text starts Python without the `PYTHONPATH` that it has inherited.
pub(crate) fn ignores_python_path(text: &str) -> bool {
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_isolated = |pair: &[&str]| {
        let flags = pair[1].strip_prefix('-').unwrap_or_default();
        pair[0].contains("python") && flags.len() <= 3 && flags.contains(['I', 'E', 'S'])
    };
    let replaces =
        |word: &&str| word.starts_with("PYTHONPATH=") && word.matches("PYTHONPATH").count() == 1;
    words.windows(2).any(is_isolated) || words.iter().any(replaces)
}
