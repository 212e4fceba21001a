//! Parquet files. `pages` decompresses a column, `column` formats its values, and this module
//! assembles the rows. `writer` writes new files.

mod column;
mod pages;
mod writer;

use std::fs::File;
use std::io::Write;
use std::sync::Arc;

use parquet::errors::ParquetError;
use parquet::file::metadata::{FileMetaData, ParquetMetaDataReader};
use serde_json::Value;

use self::column::{Column, Meaning};
use self::pages::Pages;
use crate::budget::Budget;
use crate::error::Error;
use crate::text;

pub use self::writer::{Values, write};

/// The number of rows that are held in memory as text.
const BATCH_ROWS: usize = 256;

/// Writes a Parquet file as CSV with a header, and returns warnings.
///
/// # Errors
/// Returns an error if the file is damaged, expands too much, or uses an unsupported codec.
pub fn to_csv(file: File, out: &mut dyn Write) -> Result<Vec<String>, Error> {
    let metadata = ParquetMetaDataReader::new()
        .parse_and_finish(&file)
        .map_err(read_error)?;
    let schema = metadata.file_metadata().schema_descr();
    let (selected, warnings) = select_columns(metadata.file_metadata())?;
    let page_budget = Arc::new(Budget::for_file(&file));
    let text_budget = Budget::for_file(&file);
    let row_counts = metadata
        .row_groups()
        .iter()
        .map(|group| group.num_rows().cast_unsigned());
    let num_rows = row_counts.fold(0, u64::saturating_add);
    if num_rows != metadata.file_metadata().num_rows().cast_unsigned() {
        return Err(Error::damaged("its row counts disagree"));
    }
    text_budget.check_cells(num_rows, selected.len() as u64)?;
    let names = selected
        .iter()
        .map(|(index, _)| match schema.columns()[*index].name() {
            name if name.starts_with("__index_level_") => String::new(),
            name => text::quoted(name),
        });
    writeln!(out, "{}", names.collect::<Vec<_>>().join(",")).map_err(Error::Write)?;
    let file = Arc::new(file);
    for group in metadata.row_groups() {
        let num_rows = group.num_rows() as usize;
        let mut columns = Vec::new();
        for &(index, meaning) in &selected {
            let pages = Pages::open(&file, group.column(index), num_rows, &page_budget)?;
            columns.push(Column::new(schema.column(index), meaning, Box::new(pages)));
        }
        for start in (0..num_rows).step_by(BATCH_ROWS) {
            let mut rows = vec![String::new(); BATCH_ROWS.min(num_rows - start)];
            for column in &mut columns {
                column
                    .append_to(&mut rows, &text_budget)
                    .map_err(read_error)?;
            }
            for row in rows {
                // A blank line would not count as a row.
                let fields = if row == "," { "\"\"" } else { &row[1..] };
                writeln!(out, "{fields}").map_err(Error::Write)?;
            }
        }
    }
    Ok(warnings)
}

/// A column's position in the schema, and the meaning of its values.
type Selected = (usize, Meaning);

/// Returns the columns that have one simple value per row, and a warning about the others. The
/// index of a pandas frame is stored last, but comes first, as in a CSV file.
fn select_columns(metadata: &FileMetaData) -> Result<(Vec<Selected>, Vec<String>), Error> {
    let mut entries = metadata.key_value_metadata().into_iter().flatten();
    let pandas: Value = entries
        .find(|entry| entry.key == "pandas")
        .and_then(|entry| serde_json::from_str(entry.value.as_deref()?).ok())
        .unwrap_or_default();
    let index_names = pandas["index_columns"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let mut selected = Vec::new();
    let mut others = Vec::new();
    let mut skipped = Vec::new();
    for (position, column) in metadata.schema_descr().columns().iter().enumerate() {
        let is_index = index_names
            .iter()
            .any(|name| name.as_str() == Some(column.name()));
        match Meaning::of(column) {
            Some(meaning) if is_index => selected.push((position, meaning)),
            Some(meaning) => others.push((position, meaning)),
            None => skipped.push(format!("{:?}", column.path().parts()[0])),
        }
    }
    selected.append(&mut others);
    if selected.is_empty() || metadata.num_rows() == 0 {
        let problem =
            "the table has no numbers, strings or dates; store one such value in each cell";
        return Err(Error::Unsuitable(problem.to_owned()));
    }
    skipped.dedup();
    let warning = (!skipped.is_empty()).then(|| {
        format!(
            "skipped the columns with lists, structs or binary data: {}; to use one, split it \
             into columns of numbers or strings",
            skipped.join(", ")
        )
    });
    Ok((selected, Vec::from_iter(warning)))
}

/// Converts an error of the `parquet` crate, which may carry one of ours.
fn read_error(error: ParquetError) -> Error {
    match error {
        ParquetError::External(inner) => match inner.downcast::<Error>() {
            Ok(ours) => *ours,
            Err(other) => Error::damaged(other),
        },
        other => Error::damaged(other),
    }
}
