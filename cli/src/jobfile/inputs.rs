//! Uploads the local files that a job needs, so that its workers need no shared file system.

use std::collections::BTreeMap;

use muster_client::Client;

use super::{JobRequest, data_inputs};
use crate::failure::Failure;

/// Uploads a job's files, and returns their hashes by job key. An older coordinator gets none, and
/// its workers read the files in place.
pub(crate) async fn upload(
    client: &Client,
    request: &JobRequest,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut inputs = BTreeMap::new();
    if !client.accepts_uploads().await? {
        return Ok(inputs);
    }
    inputs.extend(data_inputs::upload(client, request).await?);
    Ok(inputs)
}
