//! Prepares the archive of a finished job's outputs, and uploads it if the job has a bucket. Like
//! `outputs`, this runs under the job's account.

use std::fs::File;
use std::io::{self, Seek as _, Write};

use muster_cluster::partition::format_bytes;
use muster_program::snapshot::name_some;
use muster_proto::{frame, v1};
use muster_trainer::checkpoint::{self, FileRef};

use super::outputs::{OutputsFolder, ProgramFolder, write_within};

/// A worker's request to store the outputs of a job.
#[derive(Debug)]
pub struct OutputsRequest<'a> {
    /// The job's name.
    pub job: &'a str,
    /// The id that ends the names of the job's folders, in hex.
    pub folder_id: &'a str,
    /// The start of the archive's name.
    pub prefix: &'a str,
    /// The limit for the total size of the files. With 0, they are only named.
    pub max_bytes: u64,
    /// The job's checkpoint folder, if it is a URL.
    pub bucket: Option<&'a str>,
    /// Whether the outputs include those in the machine's own copy of the job's project.
    pub includes_project_copy: bool,
}

impl OutputsRequest<'_> {
    /// Writes a frame with a [`v1::StoredOutputs`]. The archive follows, unless it is in the bucket.
    ///
    /// # Errors
    /// Returns an error if `out` fails. Any other error is part of the frame.
    pub fn answer(&self, mut out: impl Write) -> io::Result<()> {
        let mut reply = v1::StoredOutputs::default();
        let archive = self.pack(&mut reply).unwrap_or_else(|error| {
            reply.problem = error.to_string();
            None
        });
        out.write_all(&frame::encode(&reply))?;
        if let Some(mut archive) = archive {
            io::copy(&mut archive, &mut out)?;
        }
        out.flush()
    }

    /// Names some of the outputs, largest first. Returns an empty text if there are none.
    fn name_outputs(folder: &OutputsFolder) -> io::Result<String> {
        let summary = write_within(Ok(folder), 0, io::sink())?;
        if let Some(error) = summary.error {
            return Err(io::Error::other(error));
        }
        let mut names = summary.over_limit;
        names.extend(summary.unread.into_keys());
        Ok(if names.is_empty() {
            String::new()
        } else {
            name_some(&names)
        })
    }

    /// Returns the archive if the worker has to store it.
    fn pack(&self, reply: &mut v1::StoredOutputs) -> io::Result<Option<File>> {
        let folder = OutputsFolder::locate(self.job, self.folder_id, self.includes_project_copy)?;
        if !folder.root.exists() {
            if let ProgramFolder::Found(origin) = ProgramFolder::examine() {
                reply.program_folder = serde_json::to_string(&origin.shortened())?;
            }
            return Ok(None);
        }
        if self.max_bytes == 0 {
            reply.skipped = Self::name_outputs(&folder)?;
            return Ok(None);
        }
        let mut archive = tempfile::tempfile_in(folder.work.path())?;
        let summary = write_within(Ok(&folder), self.max_bytes, &archive)?;
        if let Some(error) = summary.error {
            return Err(io::Error::other(error));
        }
        let mut problems = Vec::new();
        if !summary.over_limit.is_empty() {
            problems.push(format!(
                "they exceed the worker's --max-stored-outputs of {}, which leaves out {}",
                format_bytes(self.max_bytes),
                name_some(&summary.over_limit)
            ));
        }
        if !summary.unread.is_empty() {
            let names: Vec<&String> = summary.unread.keys().collect();
            problems.push(format!("cannot read {}", name_some(&names)));
        }
        reply.problem = problems.join("; ");
        reply.directory_id = summary.directory_id;
        if summary.listing.is_empty() {
            return Ok(None);
        }
        let lock = folder.work.create_and_lock()?;
        folder.work.record_shared(&summary.listing)?;
        drop(lock);
        let mut hasher = blake3::Hasher::new();
        archive.rewind()?;
        hasher.update_reader(&archive)?;
        archive.rewind()?;
        let hash = hasher.finalize().to_hex().to_string();
        let file = FileRef {
            name: format!("{}-{}.tar", self.prefix, &hash[..16]),
            bytes: hasher.count(),
            hash,
            holders: Vec::new(),
        };
        if let Some(bucket) = self.bucket {
            let content = checkpoint::map_download(archive.try_clone()?, &file)?;
            muster_storage::open(bucket)?.put(&file.name, &[&content[..]])?;
        }
        reply.file = Some((&file).into());
        Ok(self.bucket.is_none().then_some(archive))
    }
}

/// Checks a downloaded archive against the hash that the cluster has recorded.
///
/// # Errors
/// Returns an error if the archive differs or cannot be read.
pub fn verify_outputs(mut archive: &File, expected: &v1::FileRef) -> io::Result<()> {
    archive.rewind()?;
    checkpoint::map_download(archive.try_clone()?, &expected.clone().into()).map(drop)
}
