//! Remembers whether the command that last trained a local run had `--device cpu`, which is not part
//! of its job.

use std::fs;
use std::path::Path;

/// An empty file that exists if it had.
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
