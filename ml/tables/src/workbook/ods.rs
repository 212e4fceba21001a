//! Finds the merged ranges of an OpenDocument workbook, and limits its repeated cells.

use std::collections::HashMap;
use std::io::BufReader;

use calamine::Dimensions;
use quick_xml::events::Event;

use super::archive::{Archive, attribute};
use crate::budget::Budget;
use crate::error::Error;

/// The merged ranges by sheet name.
pub(super) type MergedRanges = HashMap<String, Vec<Dimensions>>;

/// Scans the workbook before calamine expands all of its sheets in memory.
pub(super) fn scan(archive: &mut Archive, budget: &Budget) -> Result<MergedRanges, Error> {
    let content = archive.by_name("content.xml").map_err(Error::damaged)?;
    let mut reader = quick_xml::Reader::from_reader(BufReader::new(content));
    let mut buffer = Vec::new();
    let mut merged = MergedRanges::new();
    let mut sheet = String::new();
    // The rows and columns that the current cell is repeated in.
    let mut rows = 0..0_u32;
    let mut columns = 0..0_u32;
    let mut width = 0;
    loop {
        buffer.clear();
        let element = match reader
            .read_event_into(&mut buffer)
            .map_err(Error::damaged)?
        {
            Event::Start(element) | Event::Empty(element) => element,
            Event::Text(text) => {
                let num_cells = (rows.len() * columns.len()) as u64;
                budget.spend(num_cells.saturating_mul(text.trim().len() as u64))?;
                continue;
            }
            Event::Eof => return Ok(merged),
            _ => continue,
        };
        let count = |name: &str| attribute::<u32>(&element, name).unwrap_or(1);
        match element.name().0 {
            "table:table" => {
                sheet = attribute(&element, "table:name").unwrap_or_default();
                rows = 0..0;
                width = 0;
            }
            "table:table-row" => {
                rows = rows.end..rows.end.saturating_add(count("table:number-rows-repeated"));
                columns = 0..0;
            }
            "table:table-cell" | "table:covered-table-cell" => {
                let repeats = count("table:number-columns-repeated");
                columns = columns.end..columns.end.saturating_add(repeats);
                if attribute::<String>(&element, "office:value-type").is_some() {
                    width = columns.end.max(width);
                    budget.check_cells(rows.end.into(), width.into())?;
                }
                if let span @ 2.. = count("table:number-rows-spanned") {
                    let end = (rows.start.saturating_add(span - 1), columns.start);
                    let range = Dimensions::new((rows.start, columns.start), end);
                    merged.entry(sheet.clone()).or_default().push(range);
                }
            }
            _ => {}
        }
    }
}
