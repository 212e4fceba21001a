//! Runs a model on each sample of new data, and writes the predictions as CSV or JSON Lines.

mod columns;

use std::io::Write;
use std::path::Path;

use muster_data::{CsvQuoter, Objective};

use self::columns::Columns;
use crate::chunks::{self, Chunk};
use crate::{Error, Model};

/// The output format for predictions.
#[derive(Clone, Copy, Debug)]
pub struct OutputFormat {
    /// Whether to write JSON Lines instead of CSV.
    pub is_json: bool,
    /// Whether to include the probability of every class.
    pub has_probabilities: bool,
    /// Whether to escape the CSV cells that a spreadsheet would evaluate as formulas.
    pub is_for_spreadsheet: bool,
}

/// Writes one line per row, stopping at the first invalid row. Returns one-sentence warnings.
///
/// A line has the class or the predicted values, followed by the model's default outputs.
///
/// # Errors
/// Returns an error with the line number if a row is invalid, or an error if writing to `out`
/// fails.
pub fn predict(
    model: &Model,
    path: &Path,
    output_format: OutputFormat,
    out: &mut dyn Write,
) -> Result<Vec<String>, Error> {
    predict_outputs(model, path, output_format, &[], out)
}

/// Like [`predict`], but writes the [`Model::outputs`] with these names instead of the default
/// ones, unless `outputs` is empty.
///
/// # Errors
/// See [`predict`]. Also returns an error if the model has no output with one of the names.
pub fn predict_outputs(
    model: &Model,
    path: &Path,
    output_format: OutputFormat,
    outputs: &[String],
    out: &mut dyn Write,
) -> Result<Vec<String>, Error> {
    if output_format.has_probabilities && model.objective() != Objective::Classification {
        return Err(Error::Unsuitable(format!(
            "--probabilities needs a classifier, but this model's objective is \"{}\"; remove \
             the option",
            model.objective()
        )));
    }
    let mut reader = model.open_samples(path)?;
    let mut quoter = CsvQuoter::new(output_format.is_for_spreadsheet);
    let columns = Columns::new(model, &*reader, output_format, outputs, &mut quoter)?;
    let mut label_error = None;
    let chunks = chunks::reader_chunks(model, &mut *reader, None, |reader, labels| {
        if label_error.is_none() {
            label_error = reader.read_label(&mut Vec::new()).err();
        }
        // A batch needs labels, but they do not affect the outputs.
        labels.resize(labels.len() + model.label_len(), 0);
        Ok(true)
    });
    let mut quote_names = |mut chunk: Chunk| {
        for name in &mut chunk.texts {
            *name = output_format.quote(&mut quoter, name);
        }
        chunk
    };
    let mut chunks = chunks.map(|chunk| chunk.map(&mut quote_names)).peekable();
    let has_names = matches!(chunks.peek(), Some(Ok(chunk)) if !chunk.texts.is_empty());
    columns.write_header(out, has_names)?;
    let predict_chunk = |chunk: &Chunk| {
        let predictions = model.infer(&chunk.batch, &chunk.rows, &chunk.references)?;
        let mut lines = Vec::new();
        let mut predictions = chunk.rows.iter().zip(predictions.iter()).peekable();
        for row in chunk.row_range.clone() {
            let prediction = predictions.next_if(|(predicted_row, _)| **predicted_row == row);
            let prediction = prediction.map(|(_, prediction)| prediction);
            columns.write_line(&mut lines, row, chunk.text(row), prediction)?;
        }
        Ok(lines)
    };
    chunks::compute(model, chunks, predict_chunk, |lines| {
        Ok(out.write_all(&lines)?)
    })?;
    let mut warnings = reader.warnings();
    warnings.extend(columns.warnings);
    warnings.extend(quoter.warning());
    warnings.extend(label_error.map(|error| error.to_string()));
    Ok(warnings)
}

impl OutputFormat {
    fn quote(self, quoter: &mut CsvQuoter, text: &str) -> String {
        if self.is_json {
            serde_json::Value::from(text).to_string()
        } else {
            quoter.cell(text)
        }
    }
}
