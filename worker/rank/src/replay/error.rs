//! The errors that end a replay.

use muster_cluster::error_chain;
use muster_rank_engine::RankError;

pub(super) fn failed(error: impl std::error::Error) -> RankError {
    RankError::Failed(error_chain(&error))
}

pub(super) fn ended_early(step: u64) -> RankError {
    RankError::Failed(format!(
        "training ended after step {step}, unlike in the job; restore the job's data and settings"
    ))
}
