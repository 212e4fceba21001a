//! Matches a model's input columns to the columns of a new table. Columns are matched by name if
//! both the model and the table have column names, and otherwise by position.

use std::collections::HashMap;
use std::path::Path;

use crate::encoding;
use crate::error::{DataError, quoted_list};
use crate::formats::csv::cell::{Cell, fold_case, normalize_nfc, parse_cell, parse_number};
use crate::formats::csv::inspect::dialect::{self, MAX_COLUMNS};
use crate::formats::csv::inspect::unsupported;
use crate::formats::csv::names::NameIndex;
use crate::formats::csv::records::{Record, Records};
use crate::formats::csv::repeated_names;
use crate::formats::csv::rows::open_records;
use crate::formats::csv::settings::{ParseSettings, Separator};
use crate::humanize::format_count;
use crate::objective::Objective;
use crate::preprocessing::{Field, Preprocessing};
use crate::source::Source;

/// The number of leading rows searched for a header.
const MAX_HEADER_SEARCH_ROWS: usize = 20;

/// The number of leading lines of a JSON Lines file that are scanned for keys, which become the
/// column names.
const MAX_KEY_SEARCH_LINES: u64 = 1000;

/// A table that has a model's columns.
pub(super) struct NewTable {
    pub(super) settings: ParseSettings,
    json_keys: Vec<String>,
    /// The columns beside the table.
    pub(super) note_columns: Vec<usize>,
    pub(super) positions: Positions,
    /// One-sentence warnings about skipped lines and ignored names.
    pub(super) notices: Vec<String>,
}

/// The positions of a model's columns in a table.
pub(super) struct Positions {
    /// The field index of each model column.
    pub(super) columns: Vec<usize>,
    /// The field index of the label or of each target. `None` if any of them is absent.
    pub(super) labels: Option<Vec<usize>>,
    /// The field index of a series' time column.
    pub(super) time: Option<usize>,
    /// The field indices of those columns that identify a series and are present.
    pub(super) series: Vec<usize>,
    /// The column names, if the table has a header.
    pub(super) names: Option<Vec<String>>,
    pub(super) width: usize,
}

impl NewTable {
    /// Opens the table at its first row.
    pub(super) fn open(&self, path: &Path) -> Result<Records, DataError> {
        let mut records = open_records(path, &self.settings)?;
        records.keys.clone_from(&self.json_keys);
        Ok(records)
    }
}

impl Positions {
    /// Returns the model's numeric features and targets, each with its field index.
    pub(super) fn numeric_fields<'a>(
        &'a self,
        model: &'a Preprocessing,
    ) -> impl Iterator<Item = (&'a Field, usize)> {
        let features = model.columns.iter().zip(self.columns.iter().copied());
        let targets = model
            .targets
            .iter()
            .zip(self.labels.iter().flatten().copied());
        features
            .chain(targets)
            .filter(|(field, _)| field.categories.is_empty())
    }
}

/// Finds a table's first row and the model's columns.
pub(super) fn locate(
    source: Source<'_>,
    model: &Preprocessing,
    classes: &[String],
) -> Result<NewTable, DataError> {
    let path = source.path;
    let to_error = |problem| DataError::unsuitable(path, problem);
    if let Some(problem) = unsupported::describe_file_type(&crate::head::read_head(source)?.0) {
        return Err(to_error(problem));
    }
    let encoding = encoding::validate(source, model.requested_encoding.as_deref())?;
    let settings = |separator, first_line| ParseSettings {
        encoding: Some(encoding.name().to_lowercase()),
        separator,
        first_line,
        layout: source.layout.cloned(),
        ..ParseSettings::default()
    };
    let open = |separator| open_records(path, &settings(separator, 0));
    let mut dialect = dialect::detect(source, encoding, MAX_COLUMNS.max(model.width));
    let mut json_keys = Vec::new();
    if let Ok(detected) = &mut dialect {
        if detected.separator == Separator::JsonLines {
            // The first object may omit the keys of missing values.
            json_keys = open(detected.separator)?.into_json_keys(MAX_KEY_SEARCH_LINES);
            let keys = &mut json_keys;
            keys.extend(detected.names.take().unwrap_or_default());
            keys.sort_unstable();
            keys.dedup();
            detected.width = keys.len();
            detected.names = Some(keys.clone());
        } else if model.has_names() {
            detected.accept_likely_header();
        }
    }
    let note_columns = dialect
        .as_ref()
        .map_or(Vec::new(), |found| found.heading.note_columns.clone());
    let finish = |separator, start: DataStart, positions, notice: Option<String>| {
        Ok(NewTable {
            settings: settings(separator, start.line),
            json_keys,
            note_columns,
            positions,
            notices: start.notice().into_iter().chain(notice).collect(),
        })
    };
    let mut name_problem = None;
    if model.has_names() {
        let name_match = dialect.as_ref().ok().and_then(|detected| {
            let positions = match_by_name(detected.names.as_ref()?, model);
            name_problem = positions.as_ref().err().cloned();
            Some((detected.separator, detected.first_line, positions.ok()?))
        });
        // Dialect detection can fail on very short or single-column tables, so search for the
        // column names.
        let name_match = name_match.or_else(|| {
            Separator::ALL.into_iter().find_map(|separator| {
                let (line, positions) = find_header(open(separator).ok()?, model)?;
                Some((separator, line, positions))
            })
        });
        if let Some((separator, line, positions)) = name_match {
            let mut start = DataStart::find(open(separator)?, line, Record::is_empty);
            // Skipping the header needs no warning.
            start.skipped.pop();
            return finish(separator, start, positions, None);
        }
    }
    let (separator, line, width, names) = match dialect {
        Ok(found) => (found.separator, found.first_line, found.width, found.names),
        Err(_) if model.columns.len() == 1 => (Separator::Semicolon, 0, 1, None),
        Err(error) => return Err(error),
    };
    let mut positions = match_by_position(width, model)
        .map_err(|problem| to_error(name_problem.clone().unwrap_or(problem)))?;
    // Dialect detection does not know the model, and can mistake a data row for a title or a
    // header.
    let is_row = |record: &Record| {
        let num_names = count_known_names(record, &positions, model, classes);
        record.is_empty() || num_names.is_some_and(|count| count > 0 || names.is_none())
    };
    let start = DataStart::find(open(separator)?, line, is_row);
    let names = names.filter(|_| !start.has_recovered_values);
    if let Some(problem) = name_problem.filter(|_| names.is_some()) {
        return Err(to_error(problem));
    }
    positions.names.clone_from(&names);
    let notice = names.map(|names| {
        format!(
            "the model has no unique column names, so {} are matched by position, in this order",
            quoted_list(&names)
        )
    });
    finish(separator, start, positions, notice)
}

/// The position of a table's first data row, after any title and header.
struct DataStart {
    line: u64,
    /// The line numbers of the non-empty rows before `line`.
    skipped: Vec<u64>,
    /// Whether dialect detection had mistaken a non-empty data row for a title or header.
    has_recovered_values: bool,
}

impl DataStart {
    /// Moves the start from `detected_line` back over the adjacent rows that satisfy `is_row`.
    fn find(mut records: Records, detected_line: u64, is_row: impl Fn(&Record) -> bool) -> Self {
        let mut record = Record::default();
        let mut first = None;
        let mut non_empty = Vec::new();
        while records.next_line() < detected_line
            && records.read_next(&mut record).is_ok_and(|has_row| has_row)
        {
            if !record.is_blank_line() {
                first = is_row(&record).then(|| first.unwrap_or(record.line));
            }
            if !record.is_empty() {
                non_empty.push(record.line);
            }
        }
        let line = first.unwrap_or(detected_line);
        let recovered = non_empty.split_off(non_empty.partition_point(|other| *other < line));
        Self {
            line,
            skipped: non_empty,
            has_recovered_values: !recovered.is_empty(),
        }
    }

    fn notice(&self) -> Option<String> {
        let lines = match self.skipped[..] {
            [] => return None,
            [line] => format!("line {line}"),
            [first, .., last] => format!("lines {first} to {last}"),
        };
        Some(format!("skipped {lines} as a title or header"))
    }
}

/// Returns the number of fields that are categories or classes of the model, or `None` if the row
/// is not a valid input.
fn count_known_names(
    record: &Record,
    positions: &Positions,
    model: &Preprocessing,
    classes: &[String],
) -> Option<usize> {
    if record.len() != positions.width {
        return None;
    }
    let features = model.columns.iter().map(|column| &column.categories[..]);
    let has_labels = model.objective != Objective::Unsupervised;
    let labels = positions.labels.iter().flatten().filter(|_| has_labels);
    let label = labels.map(|position| (classes, position));
    let count = |(names, position): (&[String], &usize)| {
        let text = record.field(*position);
        let is_known = NameIndex::new(names).find(text).is_some();
        match parse_cell(text, text.contains(',')) {
            // A number does not rule out a header, because column names may be numeric.
            Cell::Number(_) => (is_known || names.is_empty()).then_some(0),
            Cell::Text(_) => is_known.then_some(1),
            Cell::Missing => Some(0),
        }
    };
    features
        .zip(&positions.columns)
        .chain(label)
        .map(count)
        .sum()
}

/// Finds the row that contains all of the model's column names, and returns the line after it.
fn find_header(mut records: Records, model: &Preprocessing) -> Option<(u64, Positions)> {
    // Any data row could match numeric column names, so check only the first row in that case.
    let are_numbers = model
        .columns
        .iter()
        .all(|column| parse_number(&column.name, false).is_some());
    let mut record = Record::default();
    (0..if are_numbers {
        1
    } else {
        MAX_HEADER_SEARCH_ROWS
    })
        .find_map(|_| {
            records
                .read(&mut record)
                .ok()
                .filter(|is_present| *is_present)?;
            let names: Vec<String> = record
                .fields()
                .map(|name| normalize_nfc(name).into_owned())
                .collect();
            Some((records.next_line(), match_by_name(&names, model).ok()?))
        })
}

fn match_by_name(names: &[String], model: &Preprocessing) -> Result<Positions, String> {
    let names = &repeated_names::as_trained(names, model);
    let mut by_folded_name: HashMap<String, Vec<usize>> = HashMap::new();
    for (position, name) in names
        .iter()
        .enumerate()
        .filter(|(_, name)| !name.is_empty())
    {
        by_folded_name
            .entry(fold_case(name))
            .or_default()
            .push(position);
    }
    let candidates = |column: &Field| {
        let mut positions = by_folded_name
            .get(&fold_case(&column.name))
            .cloned()
            .unwrap_or_default();
        if positions.len() > 1 {
            positions.retain(|position| names[*position] == column.name);
        }
        positions
    };
    let mut columns = Vec::new();
    let mut missing = Vec::new();
    for column in &model.columns {
        match candidates(column)[..] {
            [] => missing.push(column.name.clone()),
            [position] => columns.push(position),
            _ => {
                return Err(format!(
                    "several columns are named {}; make the names unique",
                    column.display_name()
                ));
            }
        }
    }
    if !missing.is_empty() {
        return Err(format!(
            "the table is missing {}, which the model was trained on; it has {}: add or \
             rename columns",
            quoted_list(&missing),
            quoted_list(names)
        ));
    }
    let first_match = |field: &Field| candidates(field).first().copied();
    Ok(Positions {
        columns,
        labels: model.label_fields().map(first_match).collect(),
        time: model.time.as_ref().and_then(first_match),
        series: model.series_columns().filter_map(first_match).collect(),
        names: Some(names.clone()),
        width: names.len(),
    })
}

/// Matches a table that has all columns of the training data, all but the labels, or only the
/// features.
fn match_by_position(width: usize, model: &Preprocessing) -> Result<Positions, String> {
    // The targets of a series are features, so they cannot be omitted.
    let labels = model.label_fields().filter(|_| model.series.is_none());
    let labels: Vec<usize> = labels.map(|label| label.index).collect();
    let unlabelled_width = model.width.saturating_sub(labels.len());
    if ![model.width, unlabelled_width, model.columns.len()].contains(&width) {
        let alternative = match labels.len() {
            0 if model.columns.len() == model.width => String::new(),
            0 => format!(
                ", or only its {}",
                format_count(model.columns.len() as u64, "feature column")
            ),
            _ => format!(", or {unlabelled_width} without the label"),
        };
        return Err(format!(
            "rows have {}; expected {} as in the training data{alternative}: provide the same \
             columns",
            format_count(width as u64, "field"),
            model.width
        ));
    }
    let position = |field: &Field| {
        if width == model.width {
            Some(field.index)
        } else if width == unlabelled_width {
            let num_before = labels.iter().filter(|label| **label < field.index).count();
            field
                .index
                .checked_sub(num_before)
                .filter(|_| !labels.contains(&field.index))
        } else {
            (model
                .columns
                .binary_search_by_key(&field.index, |column| column.index))
            .ok()
        }
    };
    let columns: Option<Vec<usize>> = model.columns.iter().map(position).collect();
    Ok(Positions {
        columns: columns
            .filter(|columns| columns.iter().all(|position| *position < width))
            .ok_or("the model's list of columns is corrupt; copy or export the model again")?,
        labels: model.label_fields().map(position).collect(),
        time: model.time.as_ref().and_then(position),
        series: model.series_columns().filter_map(position).collect(),
        names: None,
        width,
    })
}
