//! Formats that the fourth release introduced. `tests/released/README.md` lists the jobs, and the
//! `test_released.py` files in `python/tests` resume its PyTorch programs.

mod branches;
mod cluster;

use super::FOURTH_RELEASE;
use super::models::StoppedJob;

/// Returns the job that was rewound to step 40, without the batches of three later steps.
fn rewound_job(file: &str) -> StoppedJob {
    StoppedJob::new(
        FOURTH_RELEASE,
        "rewound",
        file,
        &["train.skip_steps=45..47"],
    )
}

/// Returns the job that was forked at step 60, and skips two later steps.
fn forked_job(file: &str) -> StoppedJob {
    StoppedJob::new(FOURTH_RELEASE, "fork", file, &["train.skip_steps=65..66"])
}
