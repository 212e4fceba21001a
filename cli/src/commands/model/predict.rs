//! `muster predict`.

use std::io::Write as _;
use std::path::PathBuf;

use clap::Args;
use muster_inference::predict::{Form, predict};

use super::{ModelArguments, ended};
use crate::failure::Outcome;
use crate::render::output::{Results, eprint_line};

/// Print the class of each row of a table
#[derive(Debug, Args)]
#[command(after_help = "\
Columns are found by their names, or without a header by their places; the label may be there or not. Rows count \
from 1. At a row that cannot be read the output ends, with exit code 2.

Example: muster predict iris new.csv > classes.csv")]
pub(crate) struct Predict {
    #[command(flatten)]
    model: ModelArguments,
    /// A table of any size, in any form that a job reads
    data: PathBuf,
    /// Add the probability of every class
    #[arg(long)]
    probabilities: bool,
    /// Print one JSON object a line instead of CSV
    #[arg(long)]
    json: bool,
}

impl Predict {
    pub(crate) fn run(self) -> Outcome {
        let (model, mut out) = (self.model.open()?, Results::new());
        let form = Form {
            is_json: self.json,
            has_all: self.probabilities,
        };
        ended(
            predict(&model, &self.data, form, &mut out).and_then(|remarks| {
                remarks
                    .iter()
                    .for_each(|remark| eprint_line(&format!("warning: {remark}")));
                Ok(out.flush()?)
            }),
        )
    }
}
