//! `muster cancel`: stops jobs after saving a checkpoint.

use clap::Args;

use super::change::{Change, Selection};
use crate::failure::Outcome;

/// Save a checkpoint and stop a job at the next step boundary
#[derive(Debug, Args)]
#[command(
    after_help = "Submit the same job again to resume from the checkpoint.\n\n\
         Examples: muster cancel digits; muster cancel digits iris; muster cancel --user bob"
)]
pub(crate) struct Cancel {
    #[command(flatten)]
    selection: Selection,
}

impl Cancel {
    pub(crate) async fn run(self) -> Outcome {
        self.selection.apply(Change::Cancel).await
    }
}
