//! Dialect detection from the first rows of a table: the field separator, any title lines, and the
//! header.

use std::io::Cursor;
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

use super::header::{is_grouped_header, is_header, is_likely_header, is_number, is_text};
use super::heading::{self, Heading};
use crate::binary_table::BinaryTable;
use crate::decompress;
use crate::encoding::{Lines, TextDecoder};
use crate::error::{DataError, quoted};
use crate::formats::csv::cell::{Cell, normalize_nfc, parse_cell};
use crate::formats::csv::records::{Record, Records, text_error};
use crate::formats::csv::settings::Separator;
use crate::formats::csv::thousands::find_separator;
use crate::humanize::format_integer;
use crate::preprocessing::MAX_PREPROCESSED_FEATURES;
use crate::source::Source;

/// Limits on the file prefix used to detect the dialect.
const MAX_LINES: usize = 1000;
const MAX_BYTES: usize = 1 << 20;

/// The maximum number of columns in parser version 2 and later: one label, plus the largest number
/// of features whose preprocessing fits in a model file. Inspection needs about 2 KB of memory per
/// column.
pub(in crate::formats::csv) const MAX_COLUMNS: usize = MAX_PREPROCESSED_FEATURES + 1;

/// The dialect of a table.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::formats::csv) struct Dialect {
    pub(in crate::formats::csv) separator: Separator,
    /// The number of fields in a row.
    pub(in crate::formats::csv) width: usize,
    /// The last column that is neither empty nor a constant string in the sampled rows.
    pub(in crate::formats::csv) last_filled: usize,
    /// The line number of the first data row.
    pub(in crate::formats::csv) first_line: u64,
    /// The column names, if there is a header. A name that the header omits is empty.
    pub(in crate::formats::csv) names: Option<Vec<String>>,
    /// Whether other lines come before the table.
    pub(in crate::formats::csv) has_title: bool,
    /// The fields of the first row and the line number of the second row, if the first row is a
    /// header that parser version 1 reads as data.
    pub(super) likely_header: Option<(Vec<String>, u64)>,
    /// The same for a header above numbers with thousands separators, which versions 1 and 2 miss.
    grouped_header: Option<(Vec<String>, u64)>,
    /// Whether only numbers with thousands separators distinguish the table from prose.
    pub(super) resembles_prose: bool,
    pub(in crate::formats::csv) heading: Heading,
    /// The indices of each group of columns that share a name in the file. Empty before parser
    /// version 5.
    pub(super) repeated: Vec<Vec<usize>>,
    /// The line of the file's only row, if that has no numbers and so appears to be a header.
    pub(super) lone_header: Option<u64>,
}

impl Dialect {
    /// Treats the first row as the header, if it is likely to be one.
    pub(in crate::formats::csv) fn accept_likely_header(&mut self) {
        if let Some((names, first_line)) = self.likely_header.take() {
            self.names = Some(names);
            self.first_line = first_line;
        }
    }

    /// Like [`Self::accept_likely_header`], with the additional rule of parser version 3.
    pub(in crate::formats::csv) fn accept_any_header(&mut self) {
        self.likely_header = self.likely_header.take().or(self.grouped_header.take());
        self.accept_likely_header();
    }

    /// Returns the only column with this name, ignoring ASCII case.
    pub(super) fn find_name(&self, name: &str) -> Option<usize> {
        let names = self.names.iter().flatten().enumerate();
        let mut matches = names.filter(|(_, other)| other.eq_ignore_ascii_case(name));
        let (index, _) = matches.next()?;
        (matches.next().is_none() && self.namesakes(index).is_none()).then_some(index)
    }

    /// Returns the group of columns whose shared name this column has kept.
    pub(super) fn namesakes(&self, index: usize) -> Option<&[usize]> {
        let mut groups = self.repeated.iter();
        groups.find(|group| group[0] == index).map(Vec::as_slice)
    }

    /// Lists the first few of these columns for use in messages.
    pub(super) fn column_names(&self, mut columns: impl Iterator<Item = usize>) -> String {
        const MAX_LISTED: usize = 8;
        let listed = columns.by_ref().take(MAX_LISTED);
        let mut names: Vec<String> = listed.map(|index| self.column_name(index)).collect();
        names.extend(columns.next().map(|_| "...".to_owned()));
        names.join(", ")
    }

    /// Returns the setting that gives a column a type, for use in messages.
    pub(super) fn type_setting(&self, index: usize, kind: &str) -> String {
        format!("data.types = [{}]", self.type_entry(index, kind))
    }

    /// Returns the quoted element of `data.types` that gives a column this type.
    pub(super) fn type_entry(&self, index: usize, kind: &str) -> String {
        let name = self.names.as_ref().map(|names| names[index].clone());
        let name = name
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| (index + 1).to_string());
        format!("{:?}", format!("{name}={kind}"))
    }

    /// Returns a column's name for use in messages.
    pub(super) fn column_name(&self, index: usize) -> String {
        let name = self.names.as_ref().map(|names| names[index].as_str());
        name.filter(|name| !name.is_empty())
            .map_or_else(|| format!("column {}", index + 1), quoted)
    }
}

/// The first rows of a file, split by one separator.
struct SplitRows {
    separator: Separator,
    /// The line number and fields of each row.
    rows: Vec<(u64, Vec<String>)>,
    width: usize,
    /// A score from 0 to 1. It is high if rows have equal length and fields contain no other
    /// separator.
    score: f64,
    /// The fraction of fields that are numbers, and the fraction that are numbers with a decimal
    /// comma.
    number_fraction: f64,
    comma_fraction: f64,
}

impl SplitRows {
    fn is_better_than(&self, other: &Self) -> bool {
        // Space-separated numbers with decimal commas also split evenly at commas, but that cuts
        // each number in two. Prefer white space in such a tie.
        let are_decimals = self.separator == Separator::Whitespace
            && self.number_fraction > other.number_fraction
            && self.comma_fraction >= 0.5;
        self.score > other.score + 1e-9 || are_decimals && self.score > other.score - 1e-9
    }

    /// Whether most rows are complete and have a number with thousands separators.
    fn has_grouped_numbers(&self) -> bool {
        let rows = self.rows.iter().filter(|(_, fields)| {
            fields.len() == self.width && fields.iter().any(|field| find_separator(field).is_some())
        });
        self.separator != Separator::Whitespace && rows.count() * 2 > self.rows.len()
    }

    /// Whether the file is prose rather than a table. A table need not contain numbers, but its
    /// rows have equal length.
    fn is_prose(&self) -> bool {
        self.score < 0.3 || self.number_fraction < 0.1 && self.score < 0.8
    }
}

/// Detects the dialect of a file.
pub(in crate::formats::csv) fn detect(
    source: Source<'_>,
    encoding: &'static Encoding,
    max_columns: usize,
) -> Result<Dialect, DataError> {
    let path = source.path;
    let too_wide = |line| {
        let problem = format!(
            "the row exceeds the limit of {} columns; remove columns, or transpose the table if \
             its columns are the samples",
            format_integer(max_columns as u64)
        );
        DataError::row(path, line, problem)
    };
    let (text, is_entire_file) = read_prefix(source, encoding)?;
    if text.trim_ascii_start().starts_with(b"{") {
        let dialect = json_lines_dialect(source, encoding)?;
        return if dialect.width > max_columns {
            Err(too_wide(1))
        } else {
            Ok(dialect)
        };
    }
    let (declared, text_start) = declared_separator(&text);
    let binary_table = BinaryTable::detect(path);
    let declared = binary_table.map(|_| Separator::Comma).or(declared);
    let separators = declared.map_or(Separator::ALL.to_vec(), |separator| vec![separator]);
    let mut best: Option<SplitRows> = None;
    for separator in separators {
        let rows = split_by(path, &text, separator, is_entire_file, max_columns)?;
        let is_better = |best| rows.is_better_than(best);
        if rows.width >= 2 && best.as_ref().is_none_or(is_better) {
            best = Some(rows);
        }
    }
    let Some(split) = best else {
        let problem = "no rows with two or more fields were found; expected a table with features and a \
             class on each line, separated by commas, semicolons, tabs or spaces";
        return Err(DataError::unsuitable(path, problem));
    };
    // Some text corpora consist of a single line.
    let is_one_long_text = split.width > max_columns
        && split.separator == Separator::Whitespace
        && split.number_fraction < 0.1;
    if split.is_prose() && !split.has_grouped_numbers() && binary_table.is_none()
        || is_one_long_text
    {
        let problem = "this looks like prose, because its lines have no common field structure; expected \
             a table, or set data.format = \"text\" to train on text";
        return Err(DataError::unsuitable(path, problem));
    }
    if split.width > max_columns {
        let row = split
            .rows
            .iter()
            .find(|(_, fields)| fields.len() > max_columns);
        return Err(too_wide(row.map_or(1, |(line, _)| *line)));
    }
    let dialect = Dialect {
        resembles_prose: split.is_prose() && binary_table.is_none(),
        ..find_title_and_header(&split, text_start)
    };
    let mut dialect = match (binary_table, &split.rows[..]) {
        // A Parquet file always has names, even if they look like data.
        (Some(BinaryTable::Parquet), [(_, names), rows @ ..]) if names.len() == split.width => {
            Dialect {
                first_line: rows.first().map_or(2, |(line, _)| *line),
                names: Some(
                    names
                        .iter()
                        .map(|name| normalize_nfc(name).into_owned())
                        .collect(),
                ),
                has_title: false,
                likely_header: None,
                grouped_header: None,
                resembles_prose: false,
                ..dialect
            }
        }
        _ if source.layout.is_some() => {
            let start = heading::skip_titles(&split.rows).max(text_start);
            let mut found = Dialect {
                resembles_prose: dialect.resembles_prose,
                ..find_title_and_header(&split, start)
            };
            found.accept_any_header();
            let first = split.rows.partition_point(|(line, _)| *line < text_start);
            heading::apply(source, &split.rows[first..], found)?
        }
        _ => dialect,
    };
    let has_no_header = source
        .layout
        .is_some_and(|layout| layout.header_line == Some(0));
    dialect.lone_header = find_lone_header(&split).filter(|_| is_entire_file && !has_no_header);
    Ok(dialect)
}

/// Returns the line of the last row, if it has no numbers and only titles precede it.
fn find_lone_header(split: &SplitRows) -> Option<u64> {
    let ((line, names), before) = split.rows.split_last()?;
    let is_title = |fields: &[String]| trim_empty_fields(fields).len() <= 1;
    let is_header = !is_title(names) && !names.iter().any(|name| is_number(name));
    (is_header && before.iter().all(|(_, fields)| is_title(fields))).then_some(*line)
}

/// Completes the dialect of split rows, by finding where the title ends and the data starts. Lines
/// before `text_start` are ignored.
fn find_title_and_header(split: &SplitRows, text_start: u64) -> Dialect {
    let rows = split.rows.iter().filter(|(line, _)| *line >= text_start);
    let rows: Vec<_> = rows.collect();
    // Lines before the first complete row are a title, unless one of them is a data row with the
    // wrong number of fields. The full pass over the file rejects such a row.
    let is_malformed_row = |fields: &[String]| {
        let numbers = fields.iter().filter(|field| is_number(field));
        fields.len() > 1 && numbers.count() * 2 > fields.len()
    };
    // Spreadsheets export a title as a row in which only the first field is set.
    let is_title = |fields: &[String]| fields[1..].iter().all(String::is_empty);
    let is_row = |(_, fields): &&(u64, Vec<String>)| {
        fields.len() == split.width && !is_title(fields) || is_malformed_row(fields)
    };
    let first = rows.iter().position(is_row).unwrap_or(0);
    let body: Vec<&[String]> = rows[first..]
        .iter()
        .map(|(_, fields)| &fields[..])
        .filter(|fields| fields.len() == split.width)
        .collect();
    // Whether a column is empty or a constant string. Skip the first row, which may be the header.
    let is_constant = |index: usize| {
        let mut fields = body.iter().skip(1).map(|fields| &fields[index]);
        let first = fields.next();
        let all_equal = fields.all(|field| Some(field) == first);
        first.is_none_or(|first| all_equal && (first.is_empty() || is_text(first)))
    };
    let last_filled = (0..split.width)
        .rposition(|index| !is_constant(index))
        .unwrap_or(0);
    let is_empty = |index: usize| body.iter().all(|fields| fields[index].is_empty());
    // The header and the data rows may differ in length, even without trailing separators.
    let header_above = first
        .checked_sub(1)
        .map(|previous| trim_empty_fields(&rows[previous].1))
        .filter(|names| names.len() > 1 && names.iter().all(|name| is_text(name)))
        .and_then(|names| match split.width.checked_sub(names.len()) {
            Some(0) => Some(names.to_vec()),
            // The data rows have a trailing separator, but the header does not.
            Some(1) if is_empty(split.width - 1) => Some([names, &[String::new()]].concat()),
            // R omits the name of the first column, which holds the row names.
            Some(1) => Some([&[String::new()], names].concat()),
            _ => None,
        });
    let dialect = |first_row: usize, names: Option<Vec<String>>, num_title_rows: usize| Dialect {
        separator: split.separator,
        width: split.width,
        last_filled,
        first_line: rows.get(first_row).map_or(u64::MAX, |(line, _)| *line),
        names,
        has_title: num_title_rows > 0,
        ..Dialect::default()
    };
    let normalize = |names: &[String]| -> Vec<String> {
        names
            .iter()
            .map(|name| normalize_nfc(name).into_owned())
            .collect()
    };
    if body.len() > 1 && is_header(body[0], &body[1..]) {
        return dialect(first + 1, Some(normalize(body[0])), first);
    }
    if let Some(names) = header_above {
        return dialect(first, Some(normalize(&names)), first - 1);
    }
    let header_if = |rule: fn(&[String], &[&[String]]) -> bool| {
        let applies =
            body.len() > 1 && rows[first].1.len() == split.width && rule(body[0], &body[1..]);
        applies.then(|| (normalize(body[0]), rows[first + 1].0))
    };
    Dialect {
        likely_header: header_if(is_likely_header),
        grouped_header: header_if(is_grouped_header),
        ..dialect(first, None, first)
    }
}

/// Like [`detect`], but also accepts a single column of numbers.
pub(in crate::formats::csv) fn detect_any_width(
    source: Source<'_>,
    encoding: &'static Encoding,
    max_columns: usize,
) -> Result<Dialect, DataError> {
    detect(source, encoding, max_columns)
        .or_else(|error| single_column(source, encoding).ok_or(error))
}

/// Returns the dialect of a file that has one number per line, below an optional name.
pub(super) fn single_column(source: Source<'_>, encoding: &'static Encoding) -> Option<Dialect> {
    let (text, is_entire_file) = read_prefix(source, encoding).ok()?;
    let path = source.path;
    // This separator does not split a name at its spaces, or a number at its decimal comma.
    let split = split_by(path, &text, Separator::Semicolon, is_entire_file, 1).ok()?;
    if split.width != 1 {
        return None;
    }
    let name = &split.rows.first()?.1[0];
    let has_name = is_text(name) && !is_number(name)
        || BinaryTable::detect(path) == Some(BinaryTable::Parquet);
    let rows = &split.rows[usize::from(has_name)..];
    let is_value = |field: &str| is_number(field) || parse_cell(field, false) == Cell::Missing;
    let num_values = rows
        .iter()
        .filter(|(_, fields)| is_value(&fields[0]))
        .count();
    (num_values * 10 > rows.len() * 9).then(|| Dialect {
        separator: split.separator,
        width: 1,
        last_filled: 0,
        first_line: rows[0].0,
        names: has_name.then(|| vec![normalize_nfc(name).into_owned()]),
        ..Dialect::default()
    })
}

/// Returns the dialect of a JSON Lines file.
fn json_lines_dialect(
    source: Source<'_>,
    encoding: &'static Encoding,
) -> Result<Dialect, DataError> {
    let path = source.path;
    let lines = Lines::new(TextDecoder::new(decompress::open(source)?.bytes, encoding));
    let mut records = Records::new(path, lines, Separator::JsonLines);
    records.read(&mut Record::default())?;
    if records.keys.is_empty() {
        let problem = "no line contains a key and value; expected one object per line, such as \
             {\"length\": 3.5, \"kind\": \"oak\"}";
        return Err(DataError::unsuitable(path, problem));
    }
    Ok(Dialect {
        separator: Separator::JsonLines,
        width: records.keys.len(),
        last_filled: records.keys.len().saturating_sub(1),
        first_line: 1,
        names: Some(records.keys),
        ..Dialect::default()
    })
}

/// Returns the first lines of a file as UTF-8, and whether they are the entire file.
fn read_prefix(
    source: Source<'_>,
    encoding: &'static Encoding,
) -> Result<(Vec<u8>, bool), DataError> {
    let mut lines = Lines::new(TextDecoder::new(decompress::open(source)?.bytes, encoding));
    let mut text = Vec::new();
    for _ in 0..MAX_LINES {
        let number = lines.line_number + 1;
        match lines.next() {
            Ok(Some(line)) => text.extend_from_slice(line),
            Ok(None) => return Ok((text, true)),
            Err(problem) => return Err(text_error(source.path, &problem, number)),
        }
        text.push(b'\n');
        if text.len() > MAX_BYTES {
            break;
        }
    }
    Ok((text, false))
}

/// Returns the separator declared by an Excel first line such as `sep=;`, and the number of the
/// line on which the table starts.
fn declared_separator(text: &[u8]) -> (Option<Separator>, u64) {
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let declared = line
        .trim_ascii_end()
        .strip_prefix(b"sep=")
        .and_then(|rest| rest.first());
    let separator = declared.and_then(|byte| {
        Separator::ALL
            .into_iter()
            .find(|candidate| candidate.byte() == *byte)
    });
    (separator, if separator.is_some() { 2 } else { 1 })
}

fn split_by(
    path: &Path,
    text: &[u8],
    separator: Separator,
    is_entire_file: bool,
    max_columns: usize,
) -> Result<SplitRows, DataError> {
    let decoded = TextDecoder::new(Box::new(Cursor::new(text.to_vec())), UTF_8);
    let mut records = Records::new(path, Lines::new(decoded), separator);
    let mut record = Record::default();
    let mut rows = Vec::new();
    loop {
        match records.read(&mut record) {
            Ok(true) => rows.push((
                record.line,
                record
                    .fields()
                    .take(max_columns + 1)
                    .map(str::to_owned)
                    .collect::<Vec<_>>(),
            )),
            Ok(false) => break,
            // The closing quote may lie beyond the sampled prefix.
            Err(_) if !is_entire_file => break,
            Err(error) if separator == Separator::Comma => return Err(error),
            // With the wrong separator, quotes can appear unclosed.
            Err(_) => break,
        }
    }
    let mut widths: Vec<usize> = rows.iter().map(|(_, fields)| fields.len()).collect();
    widths.sort_unstable();
    let groups = widths.chunk_by(|a, b| a == b);
    let (count, width) = groups
        .map(|group| (group.len(), group[0]))
        .max()
        .unwrap_or((0, 0));
    let fields = rows
        .iter()
        .filter(|(_, fields)| fields.len() == width)
        .flat_map(|(_, fields)| fields);
    let mut num_fields = 0;
    let mut num_clean = 0;
    let mut num_numbers = 0;
    let mut num_commas = 0;
    for field in fields {
        num_fields += 1;
        let is_number = is_number(field);
        num_clean += usize::from(is_number || !field.contains([';', '\t', '|', ',']));
        num_numbers += usize::from(is_number);
        num_commas += usize::from(is_number && field.contains(','));
    }
    let fraction = |part: usize, total: usize| part as f64 / total.max(1) as f64;
    let score = fraction(count, rows.len()) * fraction(num_clean, num_fields);
    Ok(SplitRows {
        separator,
        rows,
        width,
        score,
        number_fraction: fraction(num_numbers, num_fields),
        comma_fraction: fraction(num_commas, num_fields),
    })
}

/// Strips the trailing empty fields of a row.
fn trim_empty_fields(fields: &[String]) -> &[String] {
    let last = fields.iter().rposition(|field| !field.is_empty());
    &fields[..last.map_or(0, |last| last + 1)]
}
