//! Remembers the command that trained a program's job. Another command with the same job name may
//! find the job complete, and must not seem to have trained it.

use std::fs;
use std::path::Path;

const FILE_NAME: &str = "command.json";

/// An empty file that exists if the command had `--device cpu`, which is not part of the job.
const CPU_FILE: &str = "cpu-only";

/// Records that `command` has completed a step of the job in `folder`.
pub(super) fn record(folder: &Path, command: &[String]) {
    // Without the file, only the warning is lost.
    let _ = fs::write(
        folder.join(FILE_NAME),
        serde_json::json!(command).to_string(),
    );
}

/// Records whether the command hides the GPUs from its program.
pub(super) fn record_devices(folder: &Path, hides_gpus: bool) {
    let _ = match hides_gpus {
        true => fs::write(folder.join(CPU_FILE), ""),
        false => fs::remove_file(folder.join(CPU_FILE)),
    };
}

/// Whether the last command hid the GPUs from its program.
pub(crate) fn hid_gpus(folder: &Path) -> bool {
    folder.join(CPU_FILE).exists()
}

/// Returns the warning for a job that completed without a step, if another command trained it.
pub(super) fn warning(folder: &Path, command: &[String]) -> Option<String> {
    let bytes = fs::read(folder.join(FILE_NAME)).ok()?;
    let last: Vec<String> = serde_json::from_slice(&bytes).ok()?;
    (last != command).then(|| {
        format!(
            "warning: nothing was trained, because this job had already finished under another \
             command: {}; use --name for another experiment, or --fresh to start over",
            last.join(" ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_command_gets_a_warning() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second] = ["1", "2"].map(|fold| ["train.py", fold].map(str::to_owned));
        assert_eq!(warning(folder.path(), &first), None);
        record(folder.path(), &first);
        assert_eq!(warning(folder.path(), &first), None);
        assert!(
            warning(folder.path(), &second)
                .unwrap()
                .contains("train.py 1;")
        );
    }
}
