//! Finds the totals, notes and error cells of a table, in one pass. The result does not depend on
//! the label, so training and inference leave out the same cells of a file.

mod totals;

use std::collections::BTreeSet;
use std::path::Path;

use muster_tables::Declarations;

use self::totals::Totals;
use super::cell::parse_any_number;
use super::cleanup::{Cleanup, is_spreadsheet_error};
use super::records::Record;
use super::rows::open_records;
use super::settings::ParseSettings;
use crate::error::{DataError, quoted};
use crate::humanize::format_count;
use crate::source::{Keep, Layout};

/// A part of a table that is not read as it is stored.
pub(super) struct Finding {
    /// A sentence that says what was done.
    pub(super) action: String,
    /// The entry of `data.keep` that reverses it.
    part: Option<&'static str>,
}

impl Finding {
    /// Returns the action, with the key that reverses it.
    pub(super) fn into_warning(self) -> String {
        match self.part {
            Some(part) => format!("{}; to undo this, set data.keep = [{part:?}]", self.action),
            None => self.action,
        }
    }
}

/// Sets the cleanup of a table with a layout. `note_columns` are those beside the table.
pub(super) fn survey(
    path: &Path,
    settings: &mut ParseSettings,
    declared: &Declarations,
    width: usize,
    note_columns: &[usize],
) -> Result<Vec<Finding>, DataError> {
    let Some(layout) = &settings.layout else {
        return Ok(Vec::new());
    };
    let total_lines = declared
        .totals
        .iter()
        .filter(|(line, column)| *line >= settings.first_line && !note_columns.contains(column));
    let total_lines: BTreeSet<u64> = total_lines.map(|(line, _)| *line).collect();
    let range = declared
        .range
        .as_ref()
        .filter(|_| layout.header_line.is_none() && !layout.keeps(Keep::Notes));
    let mut survey = Survey {
        layout,
        note_columns,
        has_several_columns: width > note_columns.len() + 1,
        declared_end: range.map(|range| range.end_line),
        totals: Totals::new(width, settings.separator, total_lines),
        beside: Cells::default(),
        below: Cells::default(),
        errors: Cells::default(),
        follows_break: false,
    };
    let mut records = open_records(path, settings)?;
    let mut record = Record::default();
    // An unreadable row is reported when its turn comes.
    while records.read_next(&mut record).unwrap_or(false) {
        survey.add(&mut record);
    }
    let (cleanup, mut findings) = survey.finish();
    let merged = &declared.merged_lines;
    let merged = &merged[merged.partition_point(|line| *line < settings.first_line)..];
    findings.extend(list_lines(merged).map(|lines| Finding {
        action: format!("repeated the values of merged cells on {lines}"),
        part: Some("merged"),
    }));
    settings.cleanup = cleanup;
    Ok(findings)
}

struct Survey<'a> {
    layout: &'a Layout,
    note_columns: &'a [usize],
    has_several_columns: bool,
    declared_end: Option<u64>,
    totals: Totals,
    beside: Cells,
    /// The rows since the last one of the table.
    below: Cells,
    errors: Cells,
    /// Whether an empty row or a total came after the last row of the table.
    follows_break: bool,
}

impl Survey<'_> {
    fn add(&mut self, record: &mut Record) {
        let line = record.line;
        let width = record.len();
        for &index in self.note_columns.iter().filter(|index| **index < width) {
            self.beside.add(line, record.field(index));
            record.set_field(index, "");
        }
        let mut filled = record.fields().filter(|field| !field.is_empty());
        let Some(first) = filled.next() else {
            self.follows_break = true;
            return;
        };
        let is_note = match self.declared_end {
            Some(end) => line >= end,
            None => {
                self.follows_break
                    && self.has_several_columns
                    && filled.next().is_none()
                    && parse_any_number(first).is_none()
            }
        };
        if is_note && !self.layout.keeps(Keep::Notes) {
            self.below.add(line, first);
            return;
        }
        self.below = Cells::default();
        self.follows_break = !self.layout.keeps(Keep::Totals) && self.totals.add(record);
        if !self.layout.keeps(Keep::Errors) {
            for error in record.fields().filter(|field| is_spreadsheet_error(field)) {
                self.errors.add(line, error);
            }
        }
    }

    fn finish(self) -> (Cleanup, Vec<Finding>) {
        let (total_lines, doubtful) = self.totals.finish();
        let doubt = |lines| {
            format!(
                "the total on {lines} is not the sum of the rows above, and is read as a sample; \
             remove it if it is not one"
            )
        };
        let actions = [
            (
                Some("totals"),
                list_lines(&total_lines).map(|lines| format!("left out the totals on {lines}")),
            ),
            (
                Some("notes"),
                self.beside.describe("left out", "cell", "beside the table"),
            ),
            (
                Some("notes"),
                self.below.describe("left out", "row", "below the table"),
            ),
            (
                Some("errors"),
                self.errors.describe("read", "error cell", "as missing"),
            ),
            (None, list_lines(&doubtful).map(doubt)),
        ];
        let findings = actions.into_iter().filter_map(|(part, action)| {
            Some(Finding {
                action: action?,
                part,
            })
        });
        let cleanup = Cleanup {
            total_lines,
            note_columns: if self.beside.count > 0 {
                self.note_columns.to_vec()
            } else {
                Vec::new()
            },
            end_line: self.below.first.map(|(line, _)| line),
            has_errors: self.errors.count > 0,
        };
        (cleanup, findings.collect())
    }
}

/// A count of non-empty cells, with the line and the text of the first.
#[derive(Default)]
struct Cells {
    count: u64,
    first: Option<(u64, String)>,
}

impl Cells {
    fn add(&mut self, line: u64, text: &str) {
        if !text.is_empty() {
            self.count += 1;
            self.first.get_or_insert_with(|| (line, quoted(text)));
        }
    }

    fn describe(&self, verb: &str, noun: &str, rest: &str) -> Option<String> {
        let (line, text) = self.first.as_ref()?;
        let count = format_count(self.count, noun);
        Some(format!(
            "{verb} {count} {rest} (first {text} on line {line})"
        ))
    }
}

fn list_lines(lines: &[u64]) -> Option<String> {
    const MAX_LISTED: usize = 5;
    let listed = Vec::from_iter(lines.iter().take(MAX_LISTED).map(u64::to_string)).join(", ");
    match lines.len() {
        0 => None,
        1 => Some(format!("line {listed}")),
        2..=MAX_LISTED => Some(format!("lines {listed}")),
        count => Some(format!("lines {listed} and {} more", count - MAX_LISTED)),
    }
}
