//! Finds a table among titles and notes, by the rules of parser version 4. A header that the job
//! or the file specifies takes precedence.

use std::collections::HashMap;
use std::ops::Range;

use super::dialect::Dialect;
use super::header::{is_number, is_text};
use crate::binary_table::declarations;
use crate::error::DataError;
use crate::formats::csv::cell::normalize_nfc;
use crate::formats::csv::cleanup::is_spreadsheet_error;
use crate::formats::csv::thousands::find_separator;
use crate::source::{Keep, Source};

/// The number of rows that may precede a header.
const MAX_TITLE_ROWS: usize = 30;

/// The line number and the fields of a non-empty row.
type Row = (u64, Vec<String>);

/// The findings about the surroundings of a table.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::formats::csv) struct Heading {
    /// The columns beside the table.
    pub(in crate::formats::csv) note_columns: Vec<usize>,
    pub(super) warnings: Vec<String>,
}

/// Returns the first line after the sparse rows at the top. Those with numbers may be data, unless
/// an empty row follows them.
pub(super) fn skip_titles(rows: &[Row]) -> u64 {
    let typical = typical_filled(rows);
    let sparse = rows
        .iter()
        .take_while(|(_, fields)| 2 * num_filled(fields) < typical);
    let count = sparse.clone().count();
    let first = if follows_gap(rows, count) {
        count
    } else {
        sparse
            .take_while(|(_, fields)| !fields.iter().any(|field| is_amount(field)))
            .count()
    };
    rows.get(first).map_or(1, |(line, _)| *line)
}

/// Corrects the header of `dialect`, and adds its [`Heading`]. `rows` are the first of the file.
pub(super) fn apply(
    source: Source<'_>,
    rows: &[Row],
    mut dialect: Dialect,
) -> Result<Dialect, DataError> {
    let layout = source.layout.cloned().unwrap_or_default();
    let range = declarations(source)?
        .range
        .filter(|_| layout.header_line.is_none());
    let known_line = layout
        .header_line
        .or(range.as_ref().and_then(|range| range.header_line));
    let header = match known_line {
        Some(0) => {
            dialect.names = None;
            0..0
        }
        Some(line) => {
            let index = rows
                .iter()
                .position(|row| row.0 == line && row.1.len() == dialect.width);
            let problem = "expected the column names here; set data.header_line to their line";
            let index = index.ok_or_else(|| DataError::row(source.path, line, problem))?;
            dialect.names = Some(rows[index].1.clone());
            index..index + 1
        }
        None => detect_header(rows, &mut dialect),
    };
    let body = &rows[header.end..];
    dialect.first_line = body.first().map_or(u64::MAX, |(line, _)| *line);
    dialect.has_title = header.start > 0;
    if layout.header_line.is_none() {
        dialect.heading.warnings = warnings(rows, header);
    }
    let Some(names) = &mut dialect.names else {
        return Ok(dialect);
    };
    let notes = match range {
        _ if layout.keeps(Keep::Notes) => Vec::new(),
        Some(range) => (0..names.len())
            .filter(|index| !range.columns.contains(index))
            .collect(),
        None => find_note_columns(names, body),
    };
    for name in names.iter_mut() {
        *name = normalize_nfc(name).into_owned();
    }
    for index in notes.iter().rev() {
        names[*index].clear();
        if dialect.last_filled == *index {
            dialect.last_filled = index.saturating_sub(1);
        }
    }
    dialect.heading.note_columns = notes;
    Ok(dialect)
}

/// Looks for names above the columns of numbers, and returns the rows of the header.
fn detect_header(rows: &[Row], dialect: &mut Dialect) -> Range<usize> {
    let width = dialect.width;
    let numeric = Vec::from_iter((0..width).filter(|index| {
        2 * values(rows, *index)
            .filter(|field| is_amount(field))
            .count()
            > rows.len()
    }));
    let num_names = |index: usize| {
        let Some((_, fields)) = rows.get(index).filter(|row| row.1.len() == width) else {
            return 0;
        };
        if numeric.iter().any(|column| is_amount(&fields[*column])) {
            return 0;
        }
        let is_name = |column: &&usize| {
            let field = &fields[**column];
            is_text(field)
                && !is_spreadsheet_error(field)
                && !values(&rows[index + 1..], **column)
                    .skip(1)
                    .any(|other| other == field)
        };
        numeric.iter().filter(is_name).count()
    };
    let is_header = |index: &usize| {
        let filled = num_filled(&rows[*index].1);
        let num_rivals = rows[..*index]
            .iter()
            .filter(|row| num_filled(&row.1) >= filled)
            .count();
        // Above a narrow table, a title such as `Year | 2024` is as wide as the header.
        (num_rivals == 0 || filled <= 3 && num_rivals <= 3 && follows_gap(rows, *index))
            && 2 * num_names(*index) > numeric.len()
    };
    let first_row = rows.partition_point(|(line, _)| *line < dialect.first_line);
    let main = (0..rows.len().min(MAX_TITLE_ROWS)).rfind(is_header);
    // Dialect detection knows better whether the first row is a header.
    let Some(main) =
        main.filter(|main| *main + 1 >= first_row && (*main > 0 || dialect.names.is_some()))
    else {
        return first_row.saturating_sub(dialect.names.iter().len())..first_row;
    };
    let has_second_row = match num_names(main + 1) {
        0 => false,
        // A row of units has a dash where there is none.
        1 => numeric.iter().any(|index| rows[main + 1].1[*index] == "-"),
        _ => true,
    };
    let (header, names) = read_names(rows, main, has_second_row);
    dialect.names = Some(names);
    header
}

/// Returns the rows and the names of the header whose fullest row is `main`.
fn read_names(rows: &[Row], main: usize, has_second_row: bool) -> (Range<usize>, Vec<String>) {
    let names = &rows[main].1;
    let width = names.len();
    let is_unclear = unclear_names(names);
    let clarifies = |index: usize| {
        let fields = &rows[index].1;
        fields.len() == width
            && num_filled(fields) > 1
            && fields
                .iter()
                .zip(&is_unclear)
                .any(|(field, is_unclear)| *is_unclear && !field.is_empty())
    };
    let mut header = if has_second_row && !follows_gap(rows, main + 1) {
        main..main + 2
    } else if main > 0 && !follows_gap(rows, main) && clarifies(main - 1) {
        main - 1..main + 1
    } else {
        main..main + 1
    };
    let mut names = match &rows[header.clone()] {
        [_, (_, lower)] if is_unclear.contains(&true) && !unclear_names(lower).contains(&true) => {
            lower.clone()
        }
        [(_, upper), (_, lower)] => join_names(names, upper, lower),
        _ => names.clone(),
    };
    // Below several levels of names, pandas gives the names of its index a row of their own.
    let num_unnamed = names.iter().take_while(|name| name.is_empty()).count();
    if let Some((_, next)) = rows.get(header.end).filter(|_| header.end > 1)
        && num_filled(next) == num_unnamed
        && next[..num_unnamed].iter().all(|name| is_text(name))
    {
        names[..num_unnamed].clone_from_slice(&next[..num_unnamed]);
        header.end += 1;
    }
    (header, names)
}

/// Returns whether each name is empty or repeated.
fn unclear_names(names: &[String]) -> Vec<bool> {
    let mut counts = HashMap::<&String, usize>::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    names
        .iter()
        .map(|name| name.is_empty() || counts[name] > 1)
        .collect()
}

/// Replaces the unclear `names` by those of both rows. An upper name extends to the right.
fn join_names(names: &[String], upper: &[String], lower: &[String]) -> Vec<String> {
    let mut joined = names.to_vec();
    let mut group = "";
    for (index, is_unclear) in unclear_names(names).into_iter().enumerate() {
        if !upper[index].is_empty() || lower[index].is_empty() {
            group = &upper[index];
        }
        if is_unclear {
            joined[index] = format!("{group} {}", lower[index]).trim().to_owned();
        }
    }
    joined
}

/// Returns the mostly empty columns that have no name, or lie beyond an empty column.
fn find_note_columns(names: &[String], body: &[Row]) -> Vec<usize> {
    let mut notes = Vec::new();
    let mut is_beyond_gap = false;
    for (index, name) in names.iter().enumerate() {
        let count = values(body, index).count();
        if 2 * count < body.len() && (name.is_empty() || is_beyond_gap) {
            is_beyond_gap |= count == 0 && notes.len() < index;
            notes.push(index);
        } else {
            is_beyond_gap = false;
        }
    }
    notes
}

fn warnings(rows: &[Row], header: Range<usize>) -> Vec<String> {
    let title = match &rows[..header.start] {
        [] => None,
        [(line, _)] => Some(format!("skipped line {line} as a title")),
        [(first, _), .., (last, _)] => Some(format!("skipped lines {first} to {last} as a title")),
    };
    let two_rows = match &rows[header] {
        [(first, _), .., (last, _)] => Some(format!("read lines {first} to {last} as one header")),
        _ => None,
    };
    let actions = title.into_iter().chain(two_rows);
    actions
        .map(|action| format!("{action}; to choose the header, set data.header_line"))
        .collect()
}

/// Returns the non-empty fields of a column.
fn values(rows: &[Row], column: usize) -> impl Iterator<Item = &String> {
    rows.iter()
        .filter_map(move |(_, fields)| fields.get(column))
        .filter(|field| !field.is_empty())
}

/// Whether an empty line separates a row from the one before it.
fn follows_gap(rows: &[Row], index: usize) -> bool {
    let Some([.., (previous, fields), (line, _)]) = rows.get(..=index) else {
        return false;
    };
    *line > previous + 1 + fields.concat().matches('\n').count() as u64
}

fn typical_filled(rows: &[Row]) -> usize {
    let mut counts = Vec::from_iter(rows.iter().map(|(_, fields)| num_filled(fields)));
    counts.sort_unstable();
    counts.get(counts.len() / 2).copied().unwrap_or(0)
}

fn num_filled(fields: &[String]) -> usize {
    fields.iter().filter(|field| !field.is_empty()).count()
}

fn is_amount(field: &str) -> bool {
    is_number(field) || find_separator(field).is_some()
}
