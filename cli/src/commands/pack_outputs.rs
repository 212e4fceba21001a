//! `muster outputs`: the hidden command by which a worker reads a job's files under its account.

use std::io;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct PackOutputs {
    job: String,
    /// The id that ends the names of the job's folders, in hex
    cluster: String,
    /// Prepare an archive for storage, whose name starts with this text
    #[arg(long)]
    store: Option<String>,
    /// The size limit of the stored files
    #[arg(long, default_value_t = u64::MAX)]
    max_bytes: u64,
    /// The URL at which to store the archive
    #[arg(long)]
    bucket: Option<String>,
    /// Include the files that the job has written to this machine's copy of its project
    #[arg(long)]
    include_project_copy: bool,
}

impl PackOutputs {
    pub(crate) fn run(self) -> io::Result<()> {
        let out = io::stdout().lock();
        let Some(prefix) = &self.store else {
            return muster_rank::write_outputs(&self.job, &self.cluster, out);
        };
        let request = muster_rank::OutputsRequest {
            job: &self.job,
            folder_id: &self.cluster,
            prefix,
            max_bytes: self.max_bytes,
            bucket: self.bucket.as_deref(),
            includes_project_copy: self.include_project_copy,
        };
        request.answer(out)
    }
}
