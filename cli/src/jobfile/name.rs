//! Default job names. An unnamed job is named after its file's directory, unless a job from another
//! file already has that name.

use std::fs;
use std::path::{Path, PathBuf};

/// The file in a job's state folder that holds the path of the job file it was last run from.
const RECORD: &str = "job-file";

/// Returns the default name for a job file, and the other job file that holds the directory's name,
/// if any.
pub(super) fn of_file(file: &Path, runs: &Path) -> (String, Option<PathBuf>) {
    let text =
        |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let folder = file.parent().unwrap_or(Path::new("/"));
    let first = text(folder.file_name());
    let second = format!("{first}-{}", text(file.file_stem()));
    unclaimed(first, &second, file, runs)
}

/// Returns the first name that no other job file has claimed: `first`, `second`, or `second` with a
/// numeric suffix. Also returns the file that holds `first`, if any.
pub(crate) fn unclaimed(
    first: String,
    second: &str,
    file: &Path,
    runs: &Path,
) -> (String, Option<PathBuf>) {
    let Some(other) = owner(&runs.join(&first), file) else {
        return (first, None);
    };
    let numbered = (2..).map(|number| format!("{second}-{number}"));
    let mut names = std::iter::once(second.to_owned()).chain(numbered);
    let name = names.find(|name| owner(&runs.join(name), file).is_none());
    (name.unwrap_or(first), Some(other))
}

/// Returns the job file that owns a state directory, if it is not `file`. A job file that was moved
/// or deleted gives up its claim.
fn owner(state: &Path, file: &Path) -> Option<PathBuf> {
    let record = fs::read(state.join(RECORD)).ok()?;
    let path = PathBuf::from(String::from_utf8(record).ok()?);
    let is_other = path != file && fs::canonicalize(&path).ok()? != fs::canonicalize(file).ok()?;
    is_other.then_some(path)
}

/// Claims a state directory for a job file.
pub(super) fn record(state: &Path, file: &Path) {
    // If the directory is not writable, the run that is starting reports the error.
    let _ = fs::write(state.join(RECORD), file.display().to_string());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_file_in_a_directory_gets_a_different_name() {
        let folder = tempfile::tempdir().unwrap();
        let runs = folder.path().join("train");
        let two = folder.path().join("two");
        fs::create_dir_all(&two).unwrap();
        let [a, b] = ["a.toml", "b.toml"].map(|name| two.join(name));
        for file in [&a, &b] {
            fs::write(file, "").unwrap();
        }
        let run = |file: &Path| {
            let (name, other) = of_file(file, &runs);
            fs::create_dir_all(runs.join(&name)).unwrap();
            record(&runs.join(&name), file);
            (name, other)
        };
        assert_eq!(run(&a), ("two".to_owned(), None));
        assert_eq!(run(&b), ("two-b".to_owned(), Some(a.clone())));
        assert_eq!(run(&b), ("two-b".to_owned(), Some(a.clone())));
        assert_eq!(run(&a), ("two".to_owned(), None));
        // A directory with the same name in another location.
        let there = folder.path().join("there/two");
        fs::create_dir_all(&there).unwrap();
        let other_b = there.join("b.toml");
        fs::write(&other_b, "").unwrap();
        assert_eq!(run(&other_b), ("two-b-2".to_owned(), Some(a.clone())));
        // A project that was moved keeps its job name.
        fs::remove_file(&a).unwrap();
        assert_eq!(run(&there.join("b.toml")).0, "two");
    }
}
