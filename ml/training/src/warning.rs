//! Warnings for users, each with a declared kind.
//!
//! A result that is known to be wrong has no kind: it is repaired, or refused before the harm.
//! `tests/tests/workspace/warnings.rs` rejects a warning that bypasses this module.

use std::fmt::Display;

/// The reason why work may continue after a warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarningKind {
    /// The result is the same, but takes more time or memory.
    Speed,
    /// The result differs only in its rounding.
    Rounding,
    /// Muster cannot tell whether the result is the intended one.
    Unknowable,
    /// The user has asked for this with an explicit option.
    Accepted,
    /// The warning is not about a job's training, but about a cluster, a log or the like.
    Service,
}

impl WarningKind {
    /// Returns the word that introduces a warning. It is the same for all kinds.
    #[must_use]
    pub fn label(self) -> &'static str {
        "warning"
    }

    /// Returns the line that shows a warning to the user.
    #[must_use]
    pub fn line(self, text: impl Display) -> String {
        format!("{}: {text}", self.label())
    }
}

/// Formats the line of a warning: `warning!(Speed, "using only {count} ranks")`.
#[macro_export]
macro_rules! warning {
    ($kind:ident, $($text:tt)+) => {
        $crate::WarningKind::$kind.line(format_args!($($text)+))
    };
}

/// Logs a rank's warning, which users see among the job's output. The arguments after the kind are
/// those of `tracing::warn!`.
#[macro_export]
macro_rules! log_warning {
    ($kind:ident, $($record:tt)+) => {{
        let _: $crate::WarningKind = $crate::WarningKind::$kind;
        ::tracing::warn!($($record)+)
    }};
}
