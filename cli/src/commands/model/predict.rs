//! `muster predict`: batch inference on a table, a time series or a folder of images.

use std::io::Write as _;
use std::path::PathBuf;

use clap::Args;
use muster_inference::predict::{OutputFormat, predict_outputs};
use muster_runs::notice::warning;

use super::{ModelArguments, ignore_broken_pipe};
use crate::failure::Outcome;
use crate::render::output::{ModelOutput, eprint_line};

/// Predict a class, numbers or scores for each row of a table or image in a folder
#[derive(Debug, Args)]
#[command(
    after_help = "Columns are matched by name, or by position if there is no header. The label column is \
     optional. Rows are numbered from 1. Output stops at the first unreadable row, with exit \
     code 2.\n\nExample: muster predict iris new.csv > classes.csv"
)]
pub(crate) struct Predict {
    #[command(flatten)]
    model: ModelArguments,
    /// A table of any size in any format that jobs can read, or a folder of images; may be a URL
    data: PathBuf,
    /// The sheet of a workbook [default: the one with the training sheet's name, or else the first
    /// with the model's columns]
    #[arg(long, value_name = "NAME")]
    sheet: Option<String>,
    /// The encoding of a text file, such as windows-1252 [default: UTF-8]
    #[arg(long, value_name = "LABEL")]
    encoding: Option<String>,
    /// Also print the probability of every class
    #[arg(long)]
    probabilities: bool,
    /// The model's additional outputs to print, such as reconstruction [default: its single
    /// numbers, and the main vector of an unsupervised model]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    outputs: Vec<String>,
    /// Print one JSON object per line instead of CSV
    #[arg(long)]
    json: bool,
    /// Prefix names such as =1+1 with an apostrophe, so that spreadsheets do not evaluate them
    #[arg(long, conflicts_with = "json")]
    spreadsheet: bool,
}

impl Predict {
    pub(crate) fn run(self) -> Outcome {
        let mut model = self.model.open()?;
        if let Some(sheet) = &self.sheet {
            model.select_sheet(sheet)?;
        }
        if let Some(label) = &self.encoding {
            model.select_encoding(label);
        }
        let mut out = ModelOutput::new();
        let data = muster_job::local_data(&self.data)?;
        let output_format = OutputFormat {
            is_json: self.json,
            has_probabilities: self.probabilities,
            is_for_spreadsheet: self.spreadsheet,
        };
        ignore_broken_pipe(
            predict_outputs(&model, &data, output_format, &self.outputs, &mut out).and_then(
                |notices| {
                    notices
                        .iter()
                        .for_each(|notice| eprint_line(&warning!(Service, "{notice}")));
                    Ok(out.flush()?)
                },
            ),
        )
    }
}
