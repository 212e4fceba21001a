//! The cells and ranges of one sheet, and their conversion to CSV text and declarations.

use std::io::{self, Write};
use std::ops::Range;

use calamine::{Data, Dimensions};

use super::cell::{self, Kind};
use crate::budget::Budget;
use crate::declarations::{Declarations, DeclaredColumn, DeclaredType, Rules, TableRange};
use crate::error::Error;

/// The row and the column of a cell, counted from 0.
pub(super) type Position = (u32, u32);

/// The non-empty cells of a sheet, in row order. They are held in memory, because the dimensions
/// that a sheet declares are often wrong.
#[derive(Default)]
pub(super) struct Sheet {
    cells: Vec<Cell>,
    /// The CSV fields of all cells.
    text: String,
    pub(super) merged: Vec<Dimensions>,
    /// The largest range that is formatted as a table.
    pub(super) table: Option<Table>,
    /// The cells that summarize their column.
    pub(super) totals: Vec<Position>,
    pub(super) warnings: Vec<String>,
}

/// A range that is formatted as a table.
#[derive(Clone, Copy)]
pub(super) struct Table {
    pub(super) range: Dimensions,
    pub(super) has_header: bool,
    pub(super) has_totals: bool,
}

#[derive(Clone)]
struct Cell {
    row: u32,
    column: u32,
    /// The position of the cell's field in [`Sheet::text`].
    field: Range<usize>,
    kind: Kind,
}

impl Table {
    /// Returns the first cell of the totals row.
    pub(super) fn first_total(self) -> Option<Position> {
        self.has_totals
            .then_some((self.range.end.0, self.range.start.1))
    }
}

impl Cell {
    fn position(&self) -> Position {
        (self.row, self.column)
    }

    fn is_number(&self) -> bool {
        self.kind == Kind::Number
    }
}

impl Sheet {
    pub(super) fn push(
        &mut self,
        (row, column): Position,
        value: &Data,
        rules: Rules<'_>,
        budget: &Budget,
    ) -> Result<(), Error> {
        let (field, kind) = cell::format(value, rules, self.is_empty());
        budget.spend(field.len() as u64)?;
        if matches!(field.as_str(), "" | "\"\"") {
            return Ok(());
        }
        if self.cells.last().map(Cell::position) >= Some((row, column)) {
            return Err(Error::damaged("its cells are out of order"));
        }
        self.cells.push(Cell {
            row,
            column,
            field: self.text.len()..self.text.len() + field.len(),
            kind,
        });
        self.text.push_str(&field);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Whether the sheet is one column without numbers.
    pub(super) fn is_cover_page(&self) -> bool {
        self.columns().len() == 1 && !self.cells.iter().any(Cell::is_number)
    }

    pub(super) fn write(
        mut self,
        rules: Rules<'_>,
        budget: &Budget,
        out: &mut dyn Write,
    ) -> Result<Declarations, Error> {
        let last_row = self.cells.last().map_or(0, |cell| cell.row);
        budget.check_cells(last_row.into(), self.columns().len() as u64)?;
        let merged_rows = match rules {
            Rules::Declared {
                fills_merged_cells: true,
                ..
            } => self.fill_merged(budget)?,
            _ => Vec::new(),
        };
        self.write_text(rules, out).map_err(Error::Write)?;
        Ok(self.declarations(&merged_rows))
    }

    fn columns(&self) -> Range<u32> {
        let columns = || self.cells.iter().map(|cell| cell.column);
        columns().min().unwrap_or(0)..columns().max().map_or(0, |last| last + 1)
    }

    fn rows(&self) -> impl Iterator<Item = &[Cell]> {
        self.cells.chunk_by(|a, b| a.row == b.row)
    }

    /// Copies the value of each merged range down its first column, and returns the changed rows.
    /// Empty rows stay empty, so that a record that is two rows high is not duplicated.
    fn fill_merged(&mut self, budget: &Budget) -> Result<Vec<u32>, Error> {
        let rows: Vec<u32> = self.rows().map(|cells| cells[0].row).collect();
        let mut copies = Vec::new();
        for range in &self.merged {
            let Ok(index) = self
                .cells
                .binary_search_by_key(&range.start, Cell::position)
            else {
                continue;
            };
            let first = &self.cells[index];
            let below = &rows[rows.partition_point(|row| *row <= first.row)..];
            for &row in below.iter().take_while(|row| **row <= range.end.0) {
                budget.spend((size_of::<Cell>() + first.field.len()) as u64)?;
                copies.push(Cell {
                    row,
                    ..first.clone()
                });
            }
        }
        let mut changed: Vec<u32> = copies.iter().map(|cell| cell.row).collect();
        changed.sort_unstable();
        changed.dedup();
        // The sort is stable, so a copy overwrites any value that the range hides.
        self.cells.append(&mut copies);
        self.cells.sort_by_key(Cell::position);
        Ok(changed)
    }

    fn write_text(&self, rules: Rules<'_>, out: &mut dyn Write) -> io::Result<()> {
        let max_filled = self.rows().map(<[Cell]>::len).max().unwrap_or(0);
        let columns = self.columns();
        let mut next_row = 0;
        let mut is_title = rules == Rules::Stored;
        for cells in self.rows() {
            let mut fields = vec![""; columns.len()];
            for _ in next_row..cells[0].row {
                let empty_row = if is_title {
                    String::new()
                } else {
                    fields.join(",")
                };
                writeln!(out, "{empty_row}")?;
            }
            next_row = cells[0].row + 1;
            for cell in cells {
                fields[(cell.column - columns.start) as usize] = &self.text[cell.field.clone()];
            }
            // A title may be in any cells. Without its empty fields, it cannot pass for the header.
            is_title &= cells.len() * 2 < max_filled && !cells.iter().any(Cell::is_number);
            fields.retain(|field| !is_title || !field.is_empty());
            writeln!(out, "{}", fields.join(","))?;
        }
        Ok(())
    }

    fn declarations(&self, merged_rows: &[u32]) -> Declarations {
        // Each line break in a cell moves the rows below it.
        let mut breaks = Vec::new();
        for cell in &self.cells {
            let field = &self.text[cell.field.clone()];
            if field.starts_with('"') {
                let count = field.matches(['\r', '\n']).count() - field.matches("\r\n").count();
                breaks.extend(std::iter::repeat_n(cell.row, count));
            }
        }
        let line =
            |row: u32| u64::from(row) + 1 + breaks.partition_point(|other| *other < row) as u64;
        // A small table may be a legend beside the data.
        let is_main = |table: &Table| table.range.len() >= self.cells.len() as u64 / 4;
        let left = self.columns().start;
        let field = |column: u32| column.saturating_sub(left) as usize;
        Declarations {
            warnings: self.warnings.clone(),
            columns: self.column_types(),
            sheet: None,
            range: self.table.filter(is_main).map(
                |Table {
                     range, has_header, ..
                 }| TableRange {
                    header_line: has_header.then(|| line(range.start.0)),
                    end_line: line(range.end.0 + 1),
                    columns: field(range.start.1)..field(range.end.1 + 1),
                },
            ),
            totals: self
                .totals
                .iter()
                .map(|&(row, column)| (line(row), field(column)))
                .collect(),
            merged_lines: merged_rows.iter().copied().map(line).collect(),
        }
    }

    /// Derives each column's type from its cells. Titles and totals may have other types.
    fn column_types(&self) -> Vec<DeclaredColumn> {
        let columns = self.columns();
        let mut counts = vec![[0_usize; 4]; columns.len()];
        for cell in &self.cells {
            counts[(cell.column - columns.start) as usize][cell.kind as usize] += 1;
        }
        let declare = |counts: [usize; 4]| {
            let count = |kind: Kind| counts[kind as usize];
            let kind = if count(Kind::Duration) > count(Kind::Number) {
                Some(DeclaredType::Duration)
            } else {
                (count(Kind::Text) > 10 * count(Kind::Number)).then_some(DeclaredType::Text)
            };
            DeclaredColumn {
                kind,
                is_index: false,
            }
        };
        counts.into_iter().map(declare).collect()
    }
}
