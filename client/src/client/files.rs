//! The RPCs that move files: uploads of a job's inputs, and downloads of its checkpoints and
//! outputs. A transfer has no time limit, and is restarted if its coordinator fails.

use std::fs::File;
use std::io::{self, Seek as _};
use std::path::Path;
use std::time::Duration;

use muster_filestore::{chunks, on_thread};
use muster_proto::v1;
use muster_proto::v1::files_client::FilesClient;
use muster_security::Channel;
use tonic::{Code, Status};

use super::Client;
use crate::coordinators::is_retryable;
use crate::error::Error;

/// The number of times that a transfer is started.
const MAX_ATTEMPTS: u32 = 4;

/// The bounds of the polling interval while a job's outputs are being stored.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A file that the cluster stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upload {
    /// The file's BLAKE3 hash in hex, for [`v1::Submit::inputs`].
    pub digest: String,
    /// The file's size.
    pub bytes: u64,
    /// Whether the file had to be sent, because the cluster did not have it.
    pub was_sent: bool,
}

impl Client {
    async fn has_input(&self, digest: &str) -> Result<bool, Error> {
        let call = self.coordinators.call_files(|mut rpc| {
            let request = request("", digest);
            async move { Ok(rpc.has(request).await?.into_inner().is_stored) }
        });
        call.await
    }

    /// Stores a file on a majority of the coordinators, unless they already have it.
    pub async fn upload(&self, path: &Path) -> Result<Upload, Error> {
        let unreadable = |error: io::Error| Error::Refused {
            code: Code::InvalidArgument,
            reason: format!("cannot read {}: {error}", path.display()),
        };
        let file = File::open(path).map_err(unreadable)?;
        let hashed = on_thread(move || {
            let mut hasher = blake3::Hasher::new();
            hasher.update_reader(file)?;
            Ok((hasher.finalize().to_hex().to_string(), hasher.count()))
        });
        let (digest, bytes) = hashed.await.map_err(unreadable)?;
        let was_sent = !self.has_input(&digest).await?;
        if was_sent {
            self.put(request("", &digest), path, bytes).await?;
        }
        Ok(Upload {
            digest,
            bytes,
            was_sent,
        })
    }

    /// Stores a file in `folder` on the coordinators, for the first checkpoint of a fork that is
    /// about to be submitted. `folder_id` ends the folder name in the fork's manifest.
    pub async fn upload_for_fork(
        &self,
        job: &str,
        folder_id: u32,
        folder: &Path,
        file: &v1::FileRef,
    ) -> Result<(), Error> {
        let request = v1::FileRequest {
            fork_folder: Some(folder_id),
            ..request(job, &file.name)
        };
        self.put(request, &folder.join(&file.name), file.bytes)
            .await
    }

    async fn put(&self, file: v1::FileRequest, path: &Path, bytes: u64) -> Result<(), Error> {
        let header = v1::FileChunk {
            file: Some(file),
            bytes,
            ..v1::FileChunk::default()
        };
        let send = |mut rpc: FilesClient<Channel>| {
            let header = header.clone();
            async move {
                let file = tokio::fs::File::open(path).await;
                let file = file.map_err(|error| chunks::to_status(&error))?;
                rpc.put(chunks::send(Some(header), file)).await.map(drop)
            }
        };
        self.transfer_file(send).await
    }

    /// Replaces the content of `into` with a file of a checkpoint whose folder is not shared. The
    /// caller verifies it against the manifest.
    pub async fn download_checkpoint_file(
        &self,
        job: &str,
        name: &str,
        into: &mut File,
    ) -> Result<(), Error> {
        self.download(request(job, name), into).await
    }

    /// Replaces the content of `into` with an archive of the files that a job has written to its
    /// private working directory on one worker.
    pub async fn download_outputs(
        &self,
        job: &str,
        worker: &str,
        into: &mut File,
    ) -> Result<(), Error> {
        let request = v1::FileRequest {
            outputs_of: worker.to_owned(),
            ..request(job, "")
        };
        self.download(request, into).await
    }

    /// Waits until the outputs of a job that has ended are stored, or have failed to be, and returns
    /// the job. The leader limits the time that this takes.
    pub async fn wait_for_outputs(&self, job: &str) -> Result<v1::JobView, Error> {
        let mut interval = MIN_POLL_INTERVAL;
        loop {
            let view = self.job(job).await?;
            if !view.is_storing_outputs {
                return Ok(view);
            }
            tokio::time::sleep(interval).await;
            interval = (interval * 3 / 2).min(MAX_POLL_INTERVAL);
        }
    }

    async fn download(&self, request: v1::FileRequest, into: &File) -> Result<(), Error> {
        let receive = |mut rpc: FilesClient<Channel>| {
            let request = request.clone();
            async move {
                let emptied = into.try_clone().and_then(|mut file| {
                    file.set_len(0)?;
                    file.rewind().map(|()| file)
                });
                let file = emptied.map_err(|error| chunks::to_status(&error))?;
                let content = rpc.get(request).await?.into_inner();
                chunks::receive(content, file, u64::MAX).await.map(drop)
            }
        };
        self.transfer_file(receive).await
    }

    async fn transfer_file<F: Future<Output = Result<(), Status>>>(
        &self,
        transfer: impl Fn(FilesClient<Channel>) -> F,
    ) -> Result<(), Error> {
        let mut retries = 1..MAX_ATTEMPTS;
        loop {
            // This finds the leader, and renews the certificate if necessary.
            self.has_input(&blake3::hash(&[]).to_hex()).await?;
            match transfer(self.coordinators.transfer_client()?).await {
                Ok(()) => return Ok(()),
                Err(status) if is_retryable(&status) && retries.next().is_some() => {}
                Err(status) => {
                    return Err(Error::Refused {
                        code: status.code(),
                        reason: self.coordinators.rejection_message(&status),
                    });
                }
            }
        }
    }
}

fn request(job: &str, name: &str) -> v1::FileRequest {
    v1::FileRequest {
        job: job.to_owned(),
        name: name.to_owned(),
        ..v1::FileRequest::default()
    }
}
