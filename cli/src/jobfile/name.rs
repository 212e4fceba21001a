//! Default job names. An unnamed job is named after its file's directory, unless a job from another
//! file already has that name.

use std::fs;
use std::path::{Path, PathBuf};

/// The name of the claim file in a job's state folder. It contains the path of the job file that
/// last used the folder.
const CLAIM_FILE: &str = "job-file";

/// Returns the default job name for `file`. If another job file has already claimed the directory's
/// name, also returns the path of that file.
pub(super) fn default_for_file(file: &Path, runs_dir: &Path) -> (String, Option<PathBuf>) {
    let text =
        |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let folder = file.parent().unwrap_or(Path::new("/"));
    let preferred = text(folder.file_name());
    let fallback = format!("{preferred}-{}", text(file.file_stem()));
    first_unclaimed_name(preferred, &fallback, file, runs_dir)
}

/// Returns the first name that no other job file has claimed: `preferred`, `fallback`, or
/// `fallback` with a numeric suffix. If another job file has claimed `preferred`, also returns the
/// path of that file.
pub(crate) fn first_unclaimed_name(
    preferred: String,
    fallback: &str,
    file: &Path,
    runs_dir: &Path,
) -> (String, Option<PathBuf>) {
    let Some(other) = owner(&runs_dir.join(&preferred), file) else {
        return (preferred, None);
    };
    let numbered = (2..).map(|number| format!("{fallback}-{number}"));
    let mut names = std::iter::once(fallback.to_owned()).chain(numbered);
    let name = names.find(|name| owner(&runs_dir.join(name), file).is_none());
    (name.unwrap_or(preferred), Some(other))
}

/// Returns the job file that owns a state directory, if it is not `file`. A job file that was moved
/// or deleted gives up its claim.
fn owner(state: &Path, file: &Path) -> Option<PathBuf> {
    let contents = fs::read(state.join(CLAIM_FILE)).ok()?;
    let path = PathBuf::from(String::from_utf8(contents).ok()?);
    let is_other = path != file && fs::canonicalize(&path).ok()? != fs::canonicalize(file).ok()?;
    is_other.then_some(path)
}

/// Claims a state directory for a job file.
pub(super) fn claim(state: &Path, file: &Path) {
    // If the directory is not writable, the run reports the error later.
    let _ = fs::write(state.join(CLAIM_FILE), file.display().to_string());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_file_in_a_directory_gets_a_different_name() {
        let folder = tempfile::tempdir().unwrap();
        let runs_dir = folder.path().join("train");
        let project = folder.path().join("two");
        fs::create_dir_all(&project).unwrap();
        let [a, b] = ["a.toml", "b.toml"].map(|name| project.join(name));
        for file in [&a, &b] {
            fs::write(file, "").unwrap();
        }
        let run = |file: &Path| {
            let (name, other) = default_for_file(file, &runs_dir);
            fs::create_dir_all(runs_dir.join(&name)).unwrap();
            claim(&runs_dir.join(&name), file);
            (name, other)
        };
        assert_eq!(run(&a), ("two".to_owned(), None));
        assert_eq!(run(&b), ("two-b".to_owned(), Some(a.clone())));
        assert_eq!(run(&b), ("two-b".to_owned(), Some(a.clone())));
        assert_eq!(run(&a), ("two".to_owned(), None));
        // A directory with the same name in another location.
        let other_project = folder.path().join("there/two");
        fs::create_dir_all(&other_project).unwrap();
        let other_b = other_project.join("b.toml");
        fs::write(&other_b, "").unwrap();
        assert_eq!(run(&other_b), ("two-b-2".to_owned(), Some(a.clone())));
        // A project that was moved keeps its job name.
        fs::remove_file(&a).unwrap();
        assert_eq!(run(&other_project.join("b.toml")).0, "two");
    }
}
