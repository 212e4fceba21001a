//! Test helpers shared by the data formats.

use crate::DataHints;
use crate::inspection::{Inspection, find};

/// Inspects a temporary file with the given name and contents. Strips the folder from error
/// messages.
pub(crate) fn inspect_bytes(
    name: &str,
    bytes: &[u8],
    hints: &DataHints,
) -> Result<Inspection, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join(name);
    std::fs::write(&path, bytes).expect("writable");
    let inspection = find(&path, hints).and_then(|inspection| inspection.into_usable(&path));
    inspection.map_err(|error| {
        error
            .to_string()
            .replace(&format!("{}/", folder.path().display()), "")
    })
}
