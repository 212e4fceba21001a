//! The errors of this crate.

use std::io;
use std::path::{Path, PathBuf};

/// The reason why a key, a certificate or a token cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written.
    #[error("{}: {error}", .path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        error: io::Error,
    },
    /// A file has invalid contents or permissions.
    #[error("{}: {reason}", .path.display())]
    BadFile {
        /// The file.
        path: PathBuf,
        /// The problem and its remedy.
        reason: String,
    },
    /// A key or a certificate is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A coordinator refused the request, or is not the expected one.
    #[error("{0}")]
    Refused(String),
    /// No coordinator responded in time. A retry may succeed.
    #[error("{0}")]
    Unreachable(String),
}

impl Error {
    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| Self::Io {
            path: path.clone(),
            error,
        }
    }
}

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Self {
        Self::Invalid(format!("cannot create a key or a certificate: {error}"))
    }
}

impl From<rustls::Error> for Error {
    fn from(error: rustls::Error) -> Self {
        Self::Invalid(format!("cannot set up TLS: {error}"))
    }
}

/// The reason why a server is not the expected one. Retrying the same address does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The server does not use TLS.
    #[error(
        "it does not use TLS; start it with --secure, or connect without a token or login (`muster \
         logout`) if it is meant to be open"
    )]
    Plaintext,
    /// The server's certificate does not lead to the pinned root.
    #[error(
        "its certificate is not from the expected CA, so the token or login belongs to another \
         cluster; check the address, or ask this cluster's admin for a token"
    )]
    ForeignCluster,
    /// The server's certificate does not prove that its cluster knows a pre-shared token.
    #[error(
        "it does not know this pre-shared token; check the address, and compare the token with the \
         files in the coordinator's --preshared-tokens"
    )]
    UnknownToken,
    /// The server's certificate is not valid at the time on this machine's clock.
    #[error(
        "its certificate {0} according to this machine's clock; correct the clock here or on the \
         coordinator"
    )]
    Clock(String),
    /// The server's certificate is invalid for another reason.
    #[error("its certificate is invalid: {0}")]
    Invalid(String),
}

impl Mismatch {
    /// Returns the mismatch that caused a connection error, if any.
    #[must_use]
    pub fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        std::iter::successors(Some(error), |error| error.source()).find_map(|e| e.downcast_ref())
    }
}
