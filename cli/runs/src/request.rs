//! A validated job on its way to a coordinator.
//!
//! `inputs` uploads its files: the code with `snapshot`, and the data with `data_inputs`. `resume`
//! builds the submission, with the checkpoints from which the job can continue. Before all that,
//! `earlier` finds the run whose data settings the job keeps.

mod credentials;
mod data_inputs;
pub mod earlier;
pub mod inputs;
mod resume;
pub mod snapshot;

use std::path::Path;

use muster_job::PreparedJob;
use muster_program::jobs::ProgramSpec;

use snapshot::SnapshotOptions;

use crate::branch::Branch;
use crate::project::claim::Claim;
use crate::sources::Sources;

/// A prepared job, together with its submission options.
#[derive(Clone, Debug)]
pub struct JobRequest {
    pub job: PreparedJob,
    /// Whether to start over instead of resuming.
    pub is_fresh: bool,
    /// Whether a finished program runs the code after its loop again, even if nothing has changed.
    pub reruns: bool,
    /// Set if the job's code and data are sent to the workers.
    pub snapshot: Option<SnapshotOptions>,
    /// Set if the job is rewound or forked.
    pub branch: Option<Box<Branch>>,
    /// The project that starts the job.
    pub claim: Claim,
    /// Whether the job may be that of another project.
    pub takes_over: bool,
    /// Whether the job file or an option names the job.
    pub is_named: bool,
    /// The value of `--max-data-size`.
    pub max_data_bytes: Option<u64>,
}

impl JobRequest {
    /// Creates the request for a rewind or a fork, which has no job file.
    #[must_use]
    pub fn for_branch(job: PreparedJob, branch: Branch) -> Self {
        Self {
            job,
            is_fresh: false,
            reruns: false,
            snapshot: None,
            branch: Some(Box::new(branch)),
            claim: Claim::default(),
            takes_over: false,
            is_named: true,
            max_data_bytes: None,
        }
    }

    /// Reads the files of the job's program, if it has one.
    #[must_use]
    pub fn read_sources(&self, state: Option<&Path>) -> Option<Sources> {
        let program = ProgramSpec::from_table(self.job.spec.table()).ok()??;
        let mut excluded = snapshot::own_paths(self);
        excluded.extend(state.map(Path::to_owned));
        Some(Sources::read(&program.folder, &program.command, excluded))
    }
}
