//! Formats the versions of this executable, workers and coordinators.

use std::sync::LazyLock;

/// The commit that `build.rs` found, `dev` in a debug build, or an empty string.
pub(crate) const COMMIT: &str = env!("GIT_COMMIT");

/// The text that `--version` prints.
pub(crate) static CURRENT: LazyLock<String> =
    LazyLock::new(|| describe(muster_telemetry::version::NUMBER, COMMIT));

/// Returns a version number, followed by the commit if that is known.
pub(crate) fn describe(number: &str, commit: &str) -> String {
    match commit {
        "" => number.to_owned(),
        commit => format!("{number} ({commit})"),
    }
}
