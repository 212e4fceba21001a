//! Predicts the class of each table row, and writes the predictions as CSV or JSON Lines.

use std::io::{self, Write};
use std::path::Path;

use muster_data::CsvQuoter;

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
/// # Errors
/// Returns an error with the line number if a row is invalid, or an error if writing to `out`
/// fails.
pub fn predict(
    model: &Model,
    path: &Path,
    output_format: OutputFormat,
    out: &mut dyn Write,
) -> Result<Vec<String>, Error> {
    let (mut table, classes) = (model.rows(path)?, &model.card().classes);
    let mut quoter = CsvQuoter::new(output_format.is_for_spreadsheet);
    let names: Vec<String> = classes
        .iter()
        .map(|name| output_format.quote(&mut quoter, name))
        .collect();
    if !output_format.is_json {
        let columns = classes.iter().filter(|_| output_format.has_probabilities);
        let columns: Vec<String> = columns
            .map(|name| format!(",{}", quoter.cell(&format!("p({name})"))))
            .collect();
        writeln!(out, "row,class,probability{}", columns.concat())?;
    }
    let mut label_error = None;
    let chunks = chunks::table_chunks(model, &mut table, |table| {
        if label_error.is_none() {
            label_error = table.label().err();
        }
        // A batch needs labels, but they do not affect the scores.
        Ok(Some(0))
    });
    let predict_chunk = |chunk: &Chunk| {
        let (scores, mut lines) = (model.scores(&chunk.batch, &chunk.rows)?, Vec::new());
        let mut scores = chunk.rows.iter().zip(scores.rows()).peekable();
        for row in chunk.row_range.clone() {
            let row_scores = scores.next_if(|(scored_row, _)| **scored_row == row);
            output_format.write_line(
                &mut lines,
                row,
                row_scores.map(|(_, scores)| scores),
                &names,
            )?;
        }
        Ok(lines)
    };
    chunks::compute(model, chunks, predict_chunk, |lines| {
        Ok(out.write_all(&lines)?)
    })?;
    Ok(table
        .notices()
        .chain(quoter.warning())
        .chain(label_error.map(|error| error.to_string()))
        .collect())
}

impl OutputFormat {
    fn quote(self, quoter: &mut CsvQuoter, text: &str) -> String {
        if self.is_json {
            serde_json::Value::from(text).to_string()
        } else {
            quoter.cell(text)
        }
    }

    fn write_line(
        self,
        out: &mut Vec<u8>,
        row: u64,
        scores: Option<(usize, &[f32])>,
        names: &[String],
    ) -> io::Result<()> {
        let num_shown = if self.has_probabilities {
            names.len()
        } else {
            0
        };
        let Some((class, log_probs)) = scores else {
            return match self.is_json {
                true => writeln!(
                    out,
                    r#"{{"row": {row}, "class": null, "probability": null}}"#
                ),
                false => writeln!(out, "{row},,{}", ",".repeat(num_shown)),
            };
        };
        let (name, probability) = (&names[class], log_probs[class].exp());
        let mut probabilities = names
            .iter()
            .zip(log_probs.iter().map(|probability| probability.exp()))
            .take(num_shown);
        if !self.is_json {
            write!(out, "{row},{name},{probability:?}")?;
            probabilities.try_for_each(|(_, probability)| write!(out, ",{probability:?}"))?;
            return writeln!(out);
        }
        write!(
            out,
            r#"{{"row": {row}, "class": {name}, "probability": {probability:?}"#
        )?;
        if self.has_probabilities {
            let probabilities: Vec<String> = probabilities
                .map(|(name, probability)| format!("{name}: {probability:?}"))
                .collect();
            write!(
                out,
                r#", "probabilities": {{{}}}"#,
                probabilities.join(", ")
            )?;
        }
        writeln!(out, "}}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_names_are_quoted_and_dropped_rows_keep_their_line() {
        let lines = |is_json| {
            let (output_format, mut out) = (
                OutputFormat {
                    is_json,
                    has_probabilities: true,
                    is_for_spreadsheet: false,
                },
                Vec::new(),
            );
            let names =
                ["a, \"b\"", "c"].map(|name| output_format.quote(&mut CsvQuoter::new(false), name));
            output_format
                .write_line(&mut out, 1, Some((0, &[0.0, -200.0])), &names)
                .unwrap();
            output_format.write_line(&mut out, 2, None, &names).unwrap();
            String::from_utf8(out).unwrap()
        };
        assert_eq!(lines(false), "1,\"a, \"\"b\"\"\",1.0,1.0,0.0\n2,,,,\n");
        let json: Vec<serde_json::Value> = lines(true)
            .lines()
            .map(|line| line.parse().unwrap())
            .collect();
        assert_eq!(json[0]["probabilities"]["a, \"b\""], 1.0);
        assert_eq!(
            (&json[1]["row"], json[1]["class"].is_null()),
            (&2.into(), true)
        );
    }
}
