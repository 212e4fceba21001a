//! The error type for job preparation.

use muster_cluster::{error_chain, job};
use muster_data::DataError;

/// A problem in a job file, its data or its saved model. The message says what is wrong, where,
/// and what to do, with one line per problem.
#[derive(Debug, thiserror::Error)]
#[error("{}", muster_storage::local_copy::with_origins(.0))]
pub struct Error(pub(crate) String);

impl Error {
    /// Wraps an error together with its causes.
    pub(crate) fn with_causes(error: impl std::error::Error) -> Self {
        Self(error_chain(&error))
    }
}

impl From<job::Error> for Error {
    fn from(error: job::Error) -> Self {
        Self::with_causes(error)
    }
}

impl From<DataError> for Error {
    fn from(error: DataError) -> Self {
        Self::with_causes(error)
    }
}
