//! Excel workbooks. The first visible sheet that holds a table becomes CSV, with a line per row.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Write};
use std::ops::Range;

use calamine::{DataRef, ExcelDateTime, Reader as _, SheetType, SheetVisible, Xlsx};

use crate::budget::Budget;
use crate::error::Error;
use crate::text;

/// Writes a sheet of a workbook as CSV, and returns warnings.
///
/// # Errors
/// Returns an error if the file is damaged, expands too much, or has no table.
pub fn to_csv(file: File, out: &mut dyn Write) -> Result<Vec<String>, Error> {
    let archive_budget = Budget::for_file(&file);
    let budget = Budget::for_file(&file);
    let source = verify_archive(BufReader::new(file), &archive_budget)?;
    let mut workbook = Xlsx::new(source).map_err(Error::damaged)?;
    let names: Vec<String> = (workbook.sheets_metadata().iter())
        .filter(|sheet| sheet.typ == SheetType::WorkSheet && sheet.visible == SheetVisible::Visible)
        .map(|sheet| sheet.name.clone())
        .collect();
    for name in &names {
        let sheet = Sheet::read(&mut workbook, name, &budget)?;
        let columns = sheet.columns();
        // A column of strings next to other sheets is a cover page.
        let is_table =
            names.len() == 1 || columns.len() > 1 || sheet.cells.iter().any(|cell| cell.is_number);
        let Some(last) = sheet.cells.last().filter(|_| is_table) else {
            continue;
        };
        budget.check_cells(last.row.into(), columns.len() as u64)?;
        sheet.write(out).map_err(Error::Write)?;
        let mut warnings = Vec::new();
        if names.len() > 1 {
            warnings.push(format!(
                "the workbook has {} sheets, and only {name:?} is read; to use another, move it to \
                 the front",
                names.len()
            ));
        }
        // Some libraries store 0 instead of computing a formula.
        if sheet.has_formulas && !sheet.has_nonzero_formulas {
            warnings.push(format!(
                "every formula has the stored result 0; {RECALCULATE}"
            ));
        }
        return Ok(warnings);
    }
    let problem = "no visible sheet holds a table; specify a file that contains data";
    Err(Error::Unsuitable(problem.to_owned()))
}

const RECALCULATE: &str = "recalculate the workbook in a spreadsheet program, and save it";

/// Checks the sizes and checksums of all members. Calamine stops reading before a checksum.
fn verify_archive(source: BufReader<File>, budget: &Budget) -> Result<BufReader<File>, Error> {
    let mut archive = zip::ZipArchive::new(source).map_err(Error::damaged)?;
    if archive.index_for_name("xl/workbook.bin").is_some() {
        let problem = "this is a binary Excel workbook; save it as .xlsx";
        return Err(Error::Unsuitable(problem.to_owned()));
    }
    for index in 0..archive.len() {
        let member = archive.by_index(index).map_err(Error::damaged)?;
        let num_bytes = member.size();
        budget.spend(num_bytes)?;
        let num_read = io::copy(&mut member.take(num_bytes + 1), &mut io::sink());
        if num_read.map_err(Error::damaged)? != num_bytes {
            return Err(Error::damaged("a part of the workbook has the wrong size"));
        }
    }
    Ok(archive.into_inner())
}

/// The non-empty cells of a sheet, in row order. They are held in memory, because the dimensions
/// that a sheet declares are often wrong.
#[derive(Default)]
struct Sheet {
    cells: Vec<Cell>,
    /// The CSV fields of all cells.
    text: String,
    has_formulas: bool,
    has_nonzero_formulas: bool,
}

struct Cell {
    row: u32,
    column: u32,
    /// The position of the cell's field in [`Sheet::text`].
    field: Range<usize>,
    is_number: bool,
}

impl Sheet {
    fn read(
        workbook: &mut Xlsx<BufReader<File>>,
        name: &str,
        budget: &Budget,
    ) -> Result<Self, Error> {
        let mut reader = workbook
            .worksheet_cells_reader(name)
            .map_err(Error::damaged)?;
        let mut sheet = Self::default();
        while let Some(cell) = reader
            .next_cell_with_formula_metadata()
            .map_err(Error::damaged)?
        {
            let (row, column) = cell.pos;
            if cell.formula.is_some() {
                if matches!(cell.value, DataRef::Empty) {
                    return Err(Error::Unsuitable(format!(
                        "the formula in row {}, column {} of {name:?} has no stored result; \
                         {RECALCULATE}",
                        row + 1,
                        column + 1
                    )));
                }
                sheet.has_formulas = true;
                sheet.has_nonzero_formulas |= !matches!(cell.value, DataRef::Float(0.0));
            }
            let field = format_cell(&cell.value, sheet.cells.is_empty());
            budget.spend(field.len() as u64)?;
            if !matches!(field.as_str(), "" | "\"\"") {
                sheet.cells.push(Cell {
                    row,
                    column,
                    field: sheet.text.len()..sheet.text.len() + field.len(),
                    is_number: matches!(cell.value, DataRef::Float(_) | DataRef::Int(_)),
                });
                sheet.text.push_str(&field);
            }
        }
        if sheet
            .cells
            .is_sorted_by(|a, b| (a.row, a.column) < (b.row, b.column))
        {
            Ok(sheet)
        } else {
            Err(Error::damaged("its cells are out of order"))
        }
    }

    fn columns(&self) -> Range<u32> {
        let columns = || self.cells.iter().map(|cell| cell.column);
        columns().min().unwrap_or(0)..columns().max().map_or(0, |last| last + 1)
    }

    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let rows = || self.cells.chunk_by(|a, b| a.row == b.row);
        let max_filled = rows().map(<[Cell]>::len).max().unwrap_or(0);
        let columns = self.columns();
        let mut next_row = 0;
        let mut is_title = true;
        for cells in rows() {
            let mut fields = vec![""; columns.len()];
            for _ in next_row..cells[0].row {
                writeln!(
                    out,
                    "{}",
                    if is_title {
                        String::new()
                    } else {
                        fields.join(",")
                    }
                )?;
            }
            next_row = cells[0].row + 1;
            for cell in cells {
                fields[(cell.column - columns.start) as usize] = &self.text[cell.field.clone()];
            }
            // A title may be in any cells. Without its empty fields, it cannot pass for the header.
            is_title &= cells.len() * 2 < max_filled && !cells.iter().any(|cell| cell.is_number);
            fields.retain(|field| !is_title || !field.is_empty());
            writeln!(out, "{}", fields.join(","))?;
        }
        Ok(())
    }
}

fn format_cell(value: &DataRef<'_>, is_first: bool) -> String {
    let string = if is_first { text::quoted } else { text::string };
    match value {
        DataRef::Empty => String::new(),
        DataRef::Int(number) => number.to_string(),
        DataRef::Float(number) => number.to_string(),
        DataRef::Bool(flag) => text::boolean(*flag),
        DataRef::SharedString(text) => string(text),
        DataRef::String(text) | DataRef::DateTimeIso(text) | DataRef::DurationIso(text) => {
            string(text)
        }
        DataRef::DateTime(time) => format_time(time),
        DataRef::Error(error) => string(&error.to_string()),
    }
}

/// Formats a date or a time of day. A duration stays a number of days.
fn format_time(time: &ExcelDateTime) -> String {
    let days = time.as_f64();
    let nanos = (days * 86_400_000.0).round() as i128 * 1_000_000;
    match days {
        _ if time.is_duration() => days.to_string(),
        0.0..1.0 => text::time_of_day(nanos),
        // Excel has no dates before 1900, but other programs count backwards from 1899-12-30.
        ..0.0 => text::timestamp(nanos - 25_569 * text::NANOS_PER_DAY),
        _ => {
            let (year, month, day, ..) = time.to_ymd_hms_milli();
            text::with_time(
                format!("{year}-{month:02}-{day:02}"),
                nanos % text::NANOS_PER_DAY,
            )
        }
    }
}
