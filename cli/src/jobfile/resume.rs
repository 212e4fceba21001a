//! Builds a job's submission, with the checkpoints that it can resume from.

use std::path::{Path, PathBuf};

use muster_client::Client;
use muster_proto::v1;

use super::JobRequest;
use crate::failure::Failure;

impl JobRequest {
    /// Returns the submission, with the checkpoints in the job's `checkpoint.folder`.
    pub(crate) fn to_proto(&self) -> Result<v1::Submit, Failure> {
        self.with_checkpoints_in(self.job.spec.checkpoint.folder.as_deref())
    }

    /// Like [`Self::to_proto`], but a job without a folder uses the cluster's bucket, if any.
    pub(crate) async fn to_proto_for(&self, client: &Client) -> Result<v1::Submit, Failure> {
        let mut folder = self.job.spec.checkpoint.folder.clone();
        if folder.is_none() && !self.is_fresh {
            let bucket = client.nodes().await?.checkpoint_bucket;
            folder = (!bucket.is_empty()).then(|| PathBuf::from(bucket));
        }
        let failure = match self.with_checkpoints_in(folder.as_deref()) {
            Ok(submit) => return Ok(submit),
            Err(failure) => failure,
        };
        // A cluster that knows a checkpoint of the job does not need the listing.
        match client.job(self.job.spec.name.as_str()).await {
            Ok(view) if !view.manifests.is_empty() => self.with_checkpoints_in(None),
            _ => Err(failure),
        }
    }

    fn with_checkpoints_in(&self, folder: Option<&Path>) -> Result<v1::Submit, Failure> {
        let folder = folder.filter(|_| !self.is_fresh);
        let found = folder.map_or(Ok(None), |folder| self.job.find_checkpoints(folder));
        let found = found.map_err(|error| {
            Failure::failed(format!(
                "{error}\nthe job may have a checkpoint there; fix this to resume from it, or pass \
                 --fresh to start from step 0"
            ))
        })?;
        Ok(v1::Submit {
            fresh: self.is_fresh,
            found,
            ..self.job.submission(muster_client::user_name(), true)
        })
    }
}
