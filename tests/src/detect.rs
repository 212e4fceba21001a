//! The heartbeat timeouts of the processes that tests start.

/// The default heartbeat timeout of tests. A machine that is busy with other tests can stall a
/// process for seconds, which must not count as a failure.
pub const LONG_DETECT: &str = "--detect-ms=10000";

/// The heartbeat timeout of tests that wait for it to expire, or for a delay that derives from it.
pub const SHORT_DETECT: &str = "--detect-ms=1000";

/// Returns the arguments of a `muster` command, with [`LONG_DETECT`] if the command starts a
/// coordinator and has no timeout of its own.
#[must_use]
pub fn with_default_detect<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let mut arguments: Vec<&str> = arguments.into_iter().collect();
    let starts_coordinator = match arguments[..] {
        ["train" | "run" | "up", ..] => true,
        ["coordinator", next, ..] => next.starts_with("--"),
        _ => false,
    };
    if starts_coordinator && !arguments.iter().any(|it| it.starts_with("--detect-ms")) {
        arguments.insert(1, LONG_DETECT);
    }
    arguments
}
