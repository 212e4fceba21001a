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

impl OutputFormat {
    /// Returns `text` as a JSON string or a CSV cell.
    fn quote(self, quoter: &mut CsvQuoter, text: &str) -> String {
        if self.is_json {
            serde_json::Value::from(text).to_string()
        } else {
            quoter.cell(text)
        }
    }

    /// Quotes the keys and names of a chunk's samples, such as the file names of images.
    fn quote_names(self, quoter: &mut CsvQuoter, mut chunk: Chunk) -> Chunk {
        for name in chunk
            .texts
            .iter_mut()
            .chain(chunk.keys.iter_mut().flatten())
        {
            *name = self.quote(quoter, name);
        }
        chunk
    }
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

    // Read the samples lazily. Predictions need no labels, so an invalid one is only a warning.
    let mut first_label_error = None;
    let chunks = chunks::reader_chunks(model, &mut *reader, None, |reader, labels| {
        if first_label_error.is_none() {
            first_label_error = reader.read_label(&mut Vec::new()).err();
        }
        // A batch needs labels, but they do not affect the outputs.
        labels.resize(labels.len() + model.label_len(), 0);
        Ok(true)
    });
    // The quoter has state, so names are quoted here, before the parallel part.
    let chunks =
        chunks.map(|result| result.map(|chunk| output_format.quote_names(&mut quoter, chunk)));

    // The first chunk shows whether the header needs a column for names.
    let mut chunks = chunks.peekable();
    let has_names = matches!(chunks.peek(), Some(Ok(chunk)) if !chunk.texts.is_empty());
    columns.write_header(out, has_names)?;

    // Predict in parallel, and write the lines in input order.
    chunks::compute(
        model,
        chunks,
        |chunk| predict_chunk(model, &columns, chunk),
        |lines| Ok(out.write_all(&lines)?),
    )?;

    let mut warnings = reader.warnings();
    warnings.extend(columns.warnings);
    warnings.extend(quoter.warning());
    warnings.extend(first_label_error.map(|error| error.to_string()));
    Ok(warnings)
}

/// Runs the model on a chunk, and returns the output lines of all its rows.
fn predict_chunk(model: &Model, columns: &Columns, chunk: &Chunk) -> Result<Vec<u8>, Error> {
    let predictions = model.infer(&chunk.batch, &chunk.rows, &chunk.references)?;
    let mut remaining = chunk.rows.iter().zip(predictions.iter()).peekable();
    let mut lines = Vec::new();
    for (row, keys) in chunk.row_range.clone().zip(&chunk.keys) {
        // A row that the reader dropped has no prediction, but still gets a line.
        let matching = remaining.next_if(|(predicted_row, _)| **predicted_row == row);
        let prediction = matching.map(|(_, prediction)| prediction);
        columns.write_line(&mut lines, row, chunk.text(row), keys, prediction)?;
    }
    Ok(lines)
}
