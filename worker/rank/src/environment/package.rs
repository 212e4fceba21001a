//! The binary's copy of the `muster` Python package. An environment or an image gets this copy,
//! which speaks the same protocol as the rank.

use std::io;
use std::path::Path;

use muster_embedded::PACKAGE;

/// Adds the package's contents to a hash.
pub(crate) fn hash(hasher: &mut blake3::Hasher) {
    for (name, text) in PACKAGE.files() {
        hasher.update(name.as_bytes()).update(text.as_bytes());
    }
}

/// Writes the package into an environment, replacing any other of the same name.
pub(crate) fn write(site_packages: &Path) -> io::Result<()> {
    let package = site_packages.join("muster");
    // Overwriting would also change uv's cache, to which installed files are hard links.
    muster_storage::deletion::delete_all(&package)?;
    PACKAGE.write(&package)
}
