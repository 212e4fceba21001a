//! The result of a check: its status and advice.

/// The verdict of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Ok,
    /// Muster works, but the configuration is suboptimal or could not be determined.
    Warn,
    /// Muster cannot work until this is fixed.
    Fail,
}

impl Status {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Status::Ok => "ok",
            Status::Warn => "warn",
            Status::Fail => "FAIL",
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    /// The name of the check.
    pub(super) check: &'static str,
    pub(super) status: Status,
    pub(super) found: String,
    /// A suggested fix in one sentence, or empty if none is needed.
    pub(super) advice: String,
}

pub(super) fn ok(check: &'static str, found: impl Into<String>) -> Finding {
    finding(check, Status::Ok, found, "")
}

pub(super) fn warn(
    check: &'static str,
    found: impl Into<String>,
    advice: impl Into<String>,
) -> Finding {
    finding(check, Status::Warn, found, advice)
}

pub(super) fn fail(
    check: &'static str,
    found: impl Into<String>,
    advice: impl Into<String>,
) -> Finding {
    finding(check, Status::Fail, found, advice)
}

fn finding(
    check: &'static str,
    status: Status,
    found: impl Into<String>,
    advice: impl Into<String>,
) -> Finding {
    Finding {
        check,
        status,
        found: found.into(),
        advice: advice.into(),
    }
}

/// Formats a size for display.
pub(super) fn size(bytes: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "one digit is shown")]
    let bytes = bytes as f64;
    match bytes {
        bytes if bytes >= 1e12 => format!("{:.1} TB", bytes / 1e12),
        bytes if bytes >= 1e9 => format!("{:.1} GB", bytes / 1e9),
        bytes => format!("{:.0} MB", bytes / 1e6),
    }
}
