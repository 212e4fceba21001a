//! Keeps every deletion of a folder in `muster_storage::deletion`, which spares mounts and reports
//! failures. The standard library's function does neither, and `tempfile`'s folders call it.

use std::path::Path;

use crate::source_hygiene::text_files;

/// The crates that are not part of the product, or that cannot import `muster-storage`. The latter
/// delete only the coordinator's own data.
const OTHER_CRATES: [&str; 3] = ["benches", "coordinator", "tests"];

/// The files whose temporary folders are never dropped, or are never shown to a user's program.
const MAY_USE_TEMPFILE: [&str; 9] = [
    "cli/src/commands/model.rs",
    "cli/src/commands/model/evaluate.rs",
    "cli/src/commands/train/run/torchrun.rs",
    "cli/local/src/previous_run.rs",
    "cli/local/src/tasks/follower/worker.rs",
    "cli/runs/src/outputs.rs",
    "ml/inference/src/group_checkpoint.rs",
    "ml/job/src/inputs.rs",
    "storage/src/temporary.rs",
];

fn is_product_code(path: &Path) -> bool {
    let is_test = |part: &std::ffi::OsStr| {
        let part = part.to_string_lossy();
        ["tests", "tests.rs", "testing.rs", "conformance.rs"]
            .iter()
            .any(|end| part.ends_with(end))
    };
    path.extension().is_some_and(|it| it == "rs")
        && !OTHER_CRATES.iter().any(|it| path.starts_with(it))
        && !path.iter().any(is_test)
}

#[test]
fn product_code_deletes_folders_only_through_the_one_function() {
    let mut violations = Vec::new();
    let mut num_files = 0;
    for (path, text) in text_files()
        .iter()
        .filter(|(path, _)| is_product_code(path))
    {
        num_files += 1;
        let mut forbidden = vec!["remove_dir_all"];
        if !MAY_USE_TEMPFILE.iter().any(|it| path == Path::new(it)) {
            forbidden.extend(["tempdir", "TempDir"]);
        }
        let lines = text
            .lines()
            .take_while(|line| !line.ends_with("mod tests {"));
        for (line, number) in lines.zip(1..) {
            if forbidden.iter().any(|word| line.contains(word)) {
                violations.push(format!("{}:{number}: {}", path.display(), line.trim()));
            }
        }
    }
    assert!(num_files > 100, "the walk finds the product's files");
    assert!(
        violations.is_empty(),
        "use muster_storage::deletion or muster_storage::TemporaryFolder:\n{}",
        violations.join("\n")
    );
}
