//! The error type of all stores.

use std::io;
use std::path::Path;

/// A failed operation on a store. The message includes the cause, and never a secret.
#[derive(Debug, thiserror::Error)]
#[error("could not {action} {location}: {cause}")]
pub struct Error {
    /// The action that failed, as a verb phrase.
    pub action: &'static str,
    /// The path or URL.
    pub location: String,
    /// The reason. For a bucket, it also says what to do.
    pub cause: io::Error,
}

impl Error {
    /// Returns a function that adds an action and a path to an error.
    pub(crate) fn at(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Self + use<> {
        let location = path.display().to_string();
        move |cause| Self {
            action,
            location: location.clone(),
            cause,
        }
    }

    /// Returns the kind of the cause: `NotFound` for a missing object or bucket, `PermissionDenied`
    /// for missing or rejected credentials, and `InvalidInput` for a wrong URL or setting.
    #[must_use]
    pub fn kind(&self) -> io::ErrorKind {
        self.cause.kind()
    }

    /// Whether the operation will keep failing until a person intervenes.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        is_persistent(&self.cause)
    }
}

pub(crate) fn is_persistent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound, PermissionDenied};
    matches!(
        error.kind(),
        NotFound | PermissionDenied | NotADirectory | InvalidInput
    )
}

/// Whether the disk is full or the user's quota is exceeded.
#[must_use]
pub fn is_out_of_space(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Returns the error for a wrong URL, name or setting.
pub(crate) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message.into())
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.kind(), error)
    }
}
