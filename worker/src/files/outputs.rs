//! Reads the files that a job has written to its private working directory.

use std::io;

use tokio::io::AsyncRead;

use crate::child::LaunchOptions;

/// Returns an archive of a job's outputs on this machine.
#[expect(
    clippy::unused_async,
    reason = "no job has a private working directory yet"
)]
pub(super) async fn open(
    job: &str,
    _owner: &str,
    _launch: &LaunchOptions,
) -> io::Result<impl AsyncRead + Send + Unpin + use<>> {
    let message = format!("job {job} has no private working directory here");
    Err::<tokio::io::Empty, _>(io::Error::other(message))
}
