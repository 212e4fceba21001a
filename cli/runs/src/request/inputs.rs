//! Uploads the local files that a job needs, so that its workers need no shared file system.

use std::collections::BTreeMap;

use muster_client::Client;
use tokio::sync::OnceCell;

use super::{JobRequest, data_inputs, snapshot};
use crate::failure::Failure;
use crate::notice::{self, WarningKind};

/// Uploads a job's files, and returns their hashes by job key. An older coordinator gets none, and
/// its workers read the files in place.
///
/// # Errors
/// Returns an error if a file cannot be read or uploaded.
pub async fn upload(
    client: &Client,
    request: &JobRequest,
) -> Result<BTreeMap<String, String>, Failure> {
    // The jobs of an array ask only once.
    static ACCEPTS_UPLOADS: OnceCell<bool> = OnceCell::const_new();
    let mut inputs = BTreeMap::new();
    if request.snapshot.is_none() {
        return Ok(inputs);
    }
    let accepts_uploads = ACCEPTS_UPLOADS.get_or_try_init(|| client.accepts_uploads());
    if !*accepts_uploads.await? {
        if request.job.is_program() {
            notice::warn(
                WarningKind::Unknowable,
                "no code is sent, because the coordinator runs an older release",
            );
        }
        return Ok(inputs);
    }
    inputs.extend(data_inputs::upload(client, request).await?);
    inputs.extend(snapshot::upload(client, request).await?);
    Ok(inputs)
}
