//! Uploads the local files that a job needs, so that its workers need no shared file system.

use std::collections::BTreeMap;

use muster_client::Client;

use super::{JobRequest, data_inputs, snapshot};
use crate::failure::Failure;

/// Uploads a job's files, and returns their hashes by job key.
///
/// # Errors
/// Returns an error if a file cannot be read or uploaded.
pub async fn upload(
    client: &Client,
    request: &JobRequest,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut inputs = BTreeMap::new();
    if request.snapshot.is_none() {
        return Ok(inputs);
    }
    inputs.extend(data_inputs::upload(client, request).await?);
    inputs.extend(snapshot::upload(client, request).await?);
    Ok(inputs)
}
