//! Parquet files. `schema` selects the columns, with the types in `arrow` and `period`. `pages`
//! decompresses a column, `column` formats its values, and this module assembles the rows. `folder`
//! joins several files, and `writer` writes new ones.

mod arrow;
mod column;
pub mod folder;
mod lz4;
mod pages;
mod period;
mod schema;
mod writer;

use std::fs::File;
use std::io::Write;
use std::sync::Arc;

use parquet::errors::ParquetError;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};

use self::column::Column;
use self::pages::Pages;
use self::schema::Selected;
use crate::budget::Budget;
use crate::declarations::{Declarations, DeclaredColumn, Rules};
use crate::error::Error;
use crate::text;

pub use self::writer::{Values, write};

/// The number of rows that are held in memory as text.
const BATCH_ROWS: usize = 256;

/// Writes a Parquet file as CSV with a header.
///
/// # Errors
/// Returns an error if the file is damaged, expands too much, or uses an unsupported codec.
pub fn to_csv(file: File, rules: Rules<'_>, out: &mut dyn Write) -> Result<Declarations, Error> {
    let page_budget = Arc::new(Budget::for_file(&file));
    let text_budget = Budget::for_file(&file);
    let part = Part::open(file, rules)?;
    if part.columns.is_empty() {
        return Err(no_values());
    }
    if part.is_empty() {
        return Err(no_rows());
    }
    let declarations = part.write_header(&[], out)?;
    part.write_rows("", &page_budget, &text_budget, out)?;
    Ok(declarations)
}

/// An open file, which holds a table or some of its rows.
struct Part {
    file: Arc<File>,
    metadata: ParquetMetaData,
    columns: Vec<Selected>,
    warnings: Vec<String>,
}

impl Part {
    fn open(file: File, rules: Rules<'_>) -> Result<Self, Error> {
        let metadata = ParquetMetaDataReader::new()
            .parse_and_finish(&file)
            .map_err(read_error)?;
        let (columns, warnings) = schema::select_columns(metadata.file_metadata(), rules);
        Ok(Self {
            file: Arc::new(file),
            metadata,
            columns,
            warnings,
        })
    }

    fn is_empty(&self) -> bool {
        self.columns.is_empty() || self.metadata.file_metadata().num_rows() == 0
    }

    /// Writes the names of the partition keys, followed by those of the columns.
    fn write_header(&self, keys: &[String], out: &mut dyn Write) -> Result<Declarations, Error> {
        let names = keys.iter().map(|key| text::quoted(key));
        let names = Vec::from_iter(names.chain(self.columns.iter().map(Selected::header_field)));
        writeln!(out, "{}", names.join(",")).map_err(Error::Write)?;
        let mut columns = vec![DeclaredColumn::default(); keys.len()];
        columns.extend(self.columns.iter().map(|column| column.declared));
        Ok(Declarations {
            warnings: self.warnings.clone(),
            columns,
            ..Declarations::default()
        })
    }

    /// Writes the rows. Each starts with the fields in `prefix`, which has a comma before each.
    fn write_rows(
        &self,
        prefix: &str,
        page_budget: &Arc<Budget>,
        text_budget: &Budget,
        out: &mut dyn Write,
    ) -> Result<(), Error> {
        let metadata = self.metadata.file_metadata();
        let groups = self.metadata.row_groups();
        let row_counts = groups.iter().map(|group| group.num_rows().cast_unsigned());
        let num_rows = row_counts.fold(0, u64::saturating_add);
        if num_rows != metadata.num_rows().cast_unsigned() {
            return Err(Error::damaged("its row counts disagree"));
        }
        text_budget.check_cells(num_rows, self.columns.len() as u64)?;
        text_budget.spend(num_rows.saturating_mul(prefix.len() as u64))?;
        for group in groups {
            let num_rows = group.num_rows() as usize;
            let mut columns = Vec::new();
            for selected in &self.columns {
                let chunk = group.column(selected.position);
                let pages = Pages::open(&self.file, chunk, num_rows, page_budget)?;
                let descriptor = metadata.schema_descr().column(selected.position);
                columns.push(Column::new(descriptor, selected.meaning, Box::new(pages)));
            }
            for start in (0..num_rows).step_by(BATCH_ROWS) {
                let mut rows = vec![prefix.to_owned(); BATCH_ROWS.min(num_rows - start)];
                for column in &mut columns {
                    column
                        .append_to(&mut rows, text_budget)
                        .map_err(read_error)?;
                }
                for row in rows {
                    // A blank line would not count as a row.
                    let fields = if row == "," { "\"\"" } else { &row[1..] };
                    writeln!(out, "{fields}").map_err(Error::Write)?;
                }
            }
        }
        Ok(())
    }
}

fn no_rows() -> Error {
    let problem = "the table has columns, but no rows; check the query or filter that exported it";
    Error::Unsuitable(problem.to_owned())
}

fn no_values() -> Error {
    let problem = "the table has no numbers, strings or dates; store one such value in each cell";
    Error::Unsuitable(problem.to_owned())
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
