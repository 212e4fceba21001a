//! What the tests of several forms of data share.

use crate::DataHints;
use crate::look::{Found, find};

/// Looks at a file of that name with those bytes. An error names it without its folder.
pub(crate) fn find_in(name: &str, bytes: &[u8], hints: &DataHints) -> Result<Found, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join(name);
    std::fs::write(&path, bytes).expect("writable");
    let found = find(&path, hints).and_then(|found| found.without_fault(&path));
    found.map_err(|error| {
        error
            .to_string()
            .replace(&format!("{}/", folder.path().display()), "")
    })
}
