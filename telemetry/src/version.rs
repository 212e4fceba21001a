//! The version and the commit of the running executable.

use std::sync::OnceLock;

/// Muster's version number.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit from which the executable was built. Only the first call has an effect.
///
/// The executable supplies it at run time, so that a new commit does not recompile the libraries.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the abbreviated commit, or an empty string if it is unknown.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}
