//! The error type for calls to the coordinators.

use std::io;
use std::time::Duration;

use tonic::Code;

/// The reason that a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address list is empty or contains an invalid address.
    #[error("{0}")]
    BadAddress(String),
    /// No coordinator responded before the timeout. The call may still have taken effect if only
    /// the response was lost.
    #[error("{}", format_no_answer(*.timeout, .attempts, .advice))]
    NoAnswer {
        /// The timeout that expired.
        timeout: Duration,
        /// The addresses that were tried, each with its last failure.
        attempts: Vec<(String, String)>,
        /// The hint from the client's options.
        advice: String,
    },
    /// A coordinator rejected the call. Nothing changed, and a retry would also be rejected.
    #[error("{reason}")]
    Refused {
        /// The status code, such as [`Code::NotFound`].
        code: Code,
        /// A human-readable reason.
        reason: String,
    },
    /// A coordinator ended an open stream with a non-retryable error.
    #[error("{0}")]
    StreamRefused(String),
    /// The system's random source could not be read to create a request id.
    #[error("cannot read random numbers")]
    Random(#[source] io::Error),
}

impl Error {
    /// Whether the coordinator does not have the RPC, because it runs an older release.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if *code == Code::Unimplemented)
    }

    /// Whether the coordinator has refused the caller's login or role.
    #[must_use]
    pub fn is_login_refused(&self) -> bool {
        let codes = [Code::Unauthenticated, Code::PermissionDenied];
        matches!(self, Self::Refused { code, .. } if codes.contains(code))
    }
}

fn format_no_answer(timeout: Duration, attempts: &[(String, String)], hint: &str) -> String {
    let seconds = timeout.as_secs();
    let mut text = match attempts {
        [(address, reason)] => {
            format!("the coordinator at {address} did not respond within {seconds} s ({reason})")
        }
        attempts => {
            let failures = attempts.iter();
            let failures: Vec<String> = failures
                .map(|(address, reason)| format!("{address}: {reason}"))
                .collect();
            let failures = failures.join("; ");
            format!("no coordinator responded within {seconds} s ({failures})")
        }
    };
    if !hint.is_empty() {
        text += &format!("; {hint}");
    }
    text
}
