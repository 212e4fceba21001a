//! Remembers the command that last ran a local run: its program, and whether it had `--device cpu`,
//! which is not part of its job.

use std::fs;
use std::path::Path;

use crate::lock::is_in_use;

/// The file with the digest of the program's command.
const PROGRAM_FILE: &str = "last-program";

/// An empty file that exists if the command had `--device cpu`.
const CPU_FILE: &str = "cpu-only";

/// Records whether the command hides the GPUs from its program.
pub fn record_devices(folder: &Path, hides_gpus: bool) {
    let _ = if hides_gpus {
        fs::write(folder.join(CPU_FILE), "")
    } else {
        fs::remove_file(folder.join(CPU_FILE))
    };
}

/// Whether the last command hid the GPUs from its program.
#[must_use]
pub fn hid_gpus(folder: &Path) -> bool {
    folder.join(CPU_FILE).exists()
}

/// Records the command of the program that is about to start.
pub fn record_program(folder: &Path, command: &[String]) {
    // On a full disk, a second command is refused only once its script has started.
    let _ = fs::write(folder.join(PROGRAM_FILE), digest(command));
}

/// Whether a run in `folder` is executing this program with these arguments.
#[must_use]
pub fn is_running(folder: &Path, command: &[String]) -> bool {
    let recorded = fs::read_to_string(folder.join(PROGRAM_FILE));
    is_in_use(folder) && recorded.is_ok_and(|recorded| recorded == digest(command))
}

fn digest(command: &[String]) -> String {
    blake3::hash(command.join("\0").as_bytes())
        .to_hex()
        .to_string()
}
