//! `muster outputs`: the hidden command by which a worker reads a job's files under its account.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;

use clap::Args;
use muster_proto::frame;

#[derive(Debug, Args)]
pub(crate) struct PackOutputs {
    job: String,
    /// The id that ends the names of the job's folders, in hex
    cluster: String,
    /// Prepare files of at most this size for storage, as the order on stdin says
    #[arg(long)]
    store_bytes: Option<u64>,
}

impl PackOutputs {
    pub(crate) fn run(self) -> io::Result<()> {
        // Standard output would look for a line break in every write.
        let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let Some(max_bytes) = self.store_bytes else {
            return muster_rank::write_outputs(&self.job, &self.cluster, out);
        };
        let request = muster_rank::OutputsRequest {
            job: &self.job,
            folder_id: &self.cluster,
            max_bytes,
            order: frame::read(&mut io::stdin())?.unwrap_or_default(),
        };
        request.answer(out)
    }
}
