//! Packs the files that a job has created or changed in its working directory. This runs under the
//! job's account, because root must not open a path that a user chooses.
//!
//! The result is an archive, a line break, and an [`OutputsSummary`] as JSON. The summary comes last
//! so that it can report an error in the middle of the archive.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write};
use std::path::Path;

use muster_program::snapshot::{hash_file, name_some};
use muster_storage::archive;
use serde::{Deserialize, Serialize};

use super::work_folder::WorkFolder;

/// The maximum size of a summary, which names only a few paths.
const MAX_SUMMARY_BYTES: u64 = 256 << 10;

/// The result of packing a job's outputs on one machine.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct OutputsSummary {
    /// The job's working directory, or `None` if the job ran in the submitter's folder.
    pub folder: Option<String>,
    /// The links and special files that were left out, if any.
    pub skipped: Option<String>,
    /// The reason why the archive is incomplete, if it is.
    pub error: Option<String>,
}

impl OutputsSummary {
    /// Removes the summary from the result of [`write_outputs`], and rewinds to the archive.
    ///
    /// # Errors
    /// Returns an error if the file does not end with a summary.
    pub fn split_from(file: &mut File) -> io::Result<Self> {
        let start = file.metadata()?.len().saturating_sub(MAX_SUMMARY_BYTES);
        file.seek(SeekFrom::Start(start))?;
        let mut end = Vec::new();
        file.read_to_end(&mut end)?;
        let split = end.iter().rposition(|byte| *byte == b'\n').and_then(|at| {
            let summary: Self = serde_json::from_slice(&end[at..]).ok()?;
            Some((at as u64, summary))
        });
        let (at, summary) = split.ok_or_else(|| io::Error::other("the reply is incomplete"))?;
        file.set_len(start + at)?;
        file.rewind()?;
        Ok(summary)
    }
}

/// Writes the outputs of a job on this machine. `cluster` is the first four bytes of the cluster's
/// id, in hex.
///
/// # Errors
/// Returns an error if `out` fails. Any other error is part of the summary.
pub fn write_outputs(job: &str, cluster: &str, out: impl Write) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(1 << 18, out);
    let mut summary = OutputsSummary::default();
    let work = WorkFolder::locate(job, cluster);
    let packed = work.and_then(|work| pack(&work, &mut summary, &mut out));
    summary.error = packed.err().map(|error| error.to_string());
    write!(out, "\n{}", serde_json::to_string(&summary)?)?;
    out.flush()
}

fn pack(work: &WorkFolder, summary: &mut OutputsSummary, out: impl Write) -> io::Result<()> {
    let root = work.files();
    if !root.exists() {
        return Ok(());
    }
    summary.folder = Some(root.display().to_string());
    let submitted = work.submitted()?.files;
    let is_submitted = |name: &Path| {
        let hash = name.to_str().and_then(|name| submitted.get(name));
        hash.is_some_and(|hash| hash_file(&root.join(name)).is_ok_and(|found| found == *hash))
    };
    let (mut outputs, mut skipped) = (Vec::new(), Vec::new());
    for (name, metadata) in archive::list(&root, archive::is_generated)? {
        if !metadata.is_file() && !metadata.is_dir() {
            skipped.push(name.display().to_string());
        } else if metadata.is_file() && !is_submitted(&name) {
            outputs.push(name);
        }
    }
    summary.skipped = (!skipped.is_empty()).then(|| name_some(&skipped));
    archive::pack(&root, &outputs, out)
}
