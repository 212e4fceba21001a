//! Starts the check of PyTorch programs on GPUs, which is part of the Python package.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use crate::commands::train::run::program::python;
use crate::failure::{Failure, Outcome};

const STARTUP_CODE: &str = "\
import sys
try:
    import torch
    from muster._gpu_check.main import main
except ImportError as error:
    sys.exit(
        f'error: {sys.executable} cannot run the check: {error}; install PyTorch and this version '
        'of muster-train for it, or name another interpreter in PYTHON_EXEC'
    )
sys.exit(main(*sys.argv[1:]))
";

/// Replaces this process with the check, which writes its results to `report`.
pub(super) fn run(report: &Path) -> Outcome {
    let interpreter = python(&std::env::current_dir()?)?;
    let error = Command::new(&interpreter)
        .args(["-c", STARTUP_CODE])
        .arg(std::env::current_exe()?)
        .arg(report)
        .exec();
    Err(Failure::failed(format!(
        "cannot start {interpreter}: {error}"
    )))
}
