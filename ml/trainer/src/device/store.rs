//! A file with the compiled code of a device's kernels and the results of autotuning: which one of several
//! kernels for the same computation was the fastest. Processes that read the same file choose the same
//! kernels, and so get the same bits. A kernel that is not in the file is compiled and measured, and then
//! added to it.

use std::path::Path;

use cubecl::bundle::BundleFormat;
use cubecl::config::{CubeClRuntimeConfig, RuntimeConfig as _};
use cubecl::environment;

use crate::vector::DeviceError;

/// Makes this process read kernels from `file` and write new ones to it. The file need not exist yet, and
/// no other process may have it open. Must be called before anything is computed on a device.
pub fn open(file: &Path) {
    // If the configuration were read later, it would put a file of its own in the place of this one.
    let _ = CubeClRuntimeConfig::get();
    environment::load(file);
}

/// Whether no kernel is known, or the file could not be read.
#[must_use]
pub fn is_empty() -> bool {
    environment::namespaces().is_empty()
}

/// Writes all known kernels into `file`, wholly or not at all.
///
/// # Errors
/// When the file cannot be written.
pub fn save(file: &Path) -> Result<(), DeviceError> {
    let saved = environment::bundle().save(file, BundleFormat::Sqlite);
    saved.map(drop).map_err(|error| {
        let file = file.display();
        DeviceError(format!(
            "{file}: what is known of kernels cannot be kept: {error}"
        ))
    })
}
