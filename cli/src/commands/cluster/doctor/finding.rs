//! The result of a check: its status and a suggested fix.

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
    /// The name of the check in JSON output.
    pub(super) check: &'static str,
    pub(super) status: Status,
    pub(super) summary: String,
    /// A suggested fix in one sentence, or empty if none is needed.
    pub(super) suggestion: String,
}

impl Finding {
    /// Returns the name of the check in text output.
    pub(super) fn display_name(&self) -> &'static str {
        match self.check {
            "processors" => "CPUs",
            check => check,
        }
    }
}

pub(super) fn ok(check: &'static str, summary: impl Into<String>) -> Finding {
    finding(check, Status::Ok, summary, "")
}

pub(super) fn warn(
    check: &'static str,
    summary: impl Into<String>,
    suggestion: impl Into<String>,
) -> Finding {
    finding(check, Status::Warn, summary, suggestion)
}

pub(super) fn fail(
    check: &'static str,
    summary: impl Into<String>,
    suggestion: impl Into<String>,
) -> Finding {
    finding(check, Status::Fail, summary, suggestion)
}

fn finding(
    check: &'static str,
    status: Status,
    summary: impl Into<String>,
    suggestion: impl Into<String>,
) -> Finding {
    Finding {
        check,
        status,
        summary: summary.into(),
        suggestion: suggestion.into(),
    }
}

/// Formats a size for display.
pub(super) fn format_size(bytes: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "one digit is shown")]
    let bytes = bytes as f64;
    match bytes {
        bytes if bytes >= 1e12 => format!("{:.1} TB", bytes / 1e12),
        bytes if bytes >= 1e9 => format!("{:.1} GB", bytes / 1e9),
        bytes => format!("{:.0} MB", bytes / 1e6),
    }
}
