//! Reads a sheet of an xlsx workbook, with its formulas and its table range.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::BufReader;

use calamine::{Data, Dimensions, Xlsx, XlsxFormulaMetadata};
use quick_xml::events::Event;

use super::archive::{Archive, attribute};
use super::sheet::{Position, Sheet, Table};
use crate::budget::Budget;
use crate::declarations::Rules;
use crate::error::Error;

const RECALCULATE: &str = "recalculate the workbook in a spreadsheet program, and save it";

/// The tables of all sheets, by name.
pub(super) type Tables = HashMap<String, Table>;

/// Reads the ranges that are formatted as tables. Calamine does not report their totals rows.
pub(super) fn read_tables(archive: &mut Archive) -> Tables {
    (0..archive.len())
        .filter_map(|index| read_table(archive, index))
        .collect()
}

fn read_table(archive: &mut Archive, index: usize) -> Option<(String, Table)> {
    let member = archive.by_index(index).ok()?;
    if !member.name().ok()?.starts_with("xl/tables/") {
        return None;
    }
    let mut reader = quick_xml::Reader::from_reader(BufReader::new(member));
    let mut buffer = Vec::new();
    loop {
        match reader.read_event_into(&mut buffer).ok()? {
            Event::Start(root) | Event::Empty(root) => {
                let table = Table {
                    range: parse_range(&attribute::<String>(&root, "ref")?)?,
                    has_header: attribute::<u32>(&root, "headerRowCount") != Some(0),
                    has_totals: attribute::<u32>(&root, "totalsRowCount") > Some(0),
                };
                return Some((attribute(&root, "displayName")?, table));
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

pub(super) fn read_sheet(
    book: &mut Xlsx<BufReader<File>>,
    tables: &Tables,
    name: &str,
    rules: Rules<'_>,
    budget: &Budget,
) -> Result<Sheet, Error> {
    let mut sheet = Sheet::default();
    if rules != Rules::Stored {
        sheet.merged = book
            .merge_cells_by_sheet_name(name)
            .map_err(Error::damaged)?;
        book.load_tables().map_err(Error::damaged)?;
        let names = book.table_names_in_sheet(name).into_iter();
        let own = names.filter_map(|name| tables.get(name).copied());
        sheet.table = own.rev().max_by_key(|table| table.range.len());
        sheet
            .totals
            .extend(sheet.table.and_then(Table::first_total));
    }
    let total_row = sheet.totals.first().map(|(row, _)| *row);
    let mut summaries = Vec::new();
    let mut rows_with_numbers = HashSet::new();
    let mut has_formulas = false;
    let mut has_nonzero_formulas = false;
    let mut reader = book.worksheet_cells_reader(name).map_err(Error::damaged)?;
    while let Some(cell) = reader
        .next_cell_with_formula_metadata()
        .map_err(Error::damaged)?
    {
        let (row, column) = cell.pos;
        let value = Data::from(cell.value);
        let has_result = !matches!(value, Data::Empty);
        match &cell.formula {
            None if matches!(value, Data::Float(_) | Data::Int(_)) => {
                rows_with_numbers.insert(row);
            }
            None => {}
            Some(_) if total_row == Some(row) => {}
            Some(formula)
                if rules != Rules::Stored && summarized_column(formula) == Some(column) =>
            {
                summaries.push((cell.pos, has_result));
            }
            Some(_) if !has_result => return Err(uncomputed(name, cell.pos)),
            Some(_) => {
                has_formulas = true;
                has_nonzero_formulas |= !matches!(value, Data::Float(0.0));
            }
        }
        sheet.push(cell.pos, &value, rules, budget)?;
    }
    // Next to plain numbers, such a formula only fills in a value of an ordinary row.
    for (position @ (row, _), has_result) in summaries {
        if !rows_with_numbers.contains(&row) {
            sheet.totals.push(position);
        } else if !has_result {
            return Err(uncomputed(name, position));
        }
    }
    // Some libraries store 0 instead of computing a formula.
    if has_formulas && !has_nonzero_formulas {
        sheet.warnings.push(format!(
            "every formula has the stored result 0; {RECALCULATE}"
        ));
    }
    Ok(sheet)
}

fn uncomputed(sheet: &str, (row, column): Position) -> Error {
    Error::Unsuitable(format!(
        "the formula in row {}, column {} of {sheet:?} has no stored result; {RECALCULATE}",
        row + 1,
        column + 1
    ))
}

/// Returns the column that a formula such as `SUM(D2:D301)` or `SUBTOTAL(9,D2:D301)` summarizes.
fn summarized_column(formula: &XlsxFormulaMetadata) -> Option<u32> {
    let (XlsxFormulaMetadata::Normal { formula, .. } | XlsxFormulaMetadata::Shared { formula, .. }) =
        formula
    else {
        return None;
    };
    let range = match formula.strip_suffix(')')?.split_once('(')? {
        ("SUM" | "AVERAGE", range) => parse_range(range)?,
        ("SUBTOTAL", arguments) => parse_range(arguments.split_once(',')?.1)?,
        _ => return None,
    };
    (range.start.1 == range.end.1).then_some(range.start.1)
}

/// Parses a range such as `A1:$D$302`.
fn parse_range(text: &str) -> Option<Dimensions> {
    let text = text.replace(['$', ' '], "");
    let (start, end) = text.split_once(':')?;
    Some(Dimensions::new(
        parse_position(start)?,
        parse_position(end)?,
    ))
}

fn parse_position(text: &str) -> Option<Position> {
    let num_letters = text
        .bytes()
        .take(3)
        .take_while(u8::is_ascii_uppercase)
        .count();
    let (letters, digits) = text.split_at(num_letters);
    let column = letters
        .bytes()
        .fold(0_u32, |sum, letter| 26 * sum + u32::from(letter - b'A') + 1);
    Some((
        digits.parse::<u32>().ok()?.checked_sub(1)?,
        column.checked_sub(1)?,
    ))
}
