//! Matching of a model's columns to a new table: by name if both have names, otherwise by position.

use std::collections::HashMap;
use std::path::Path;

use crate::encoding::encoding_of;
use crate::error::{DataError, quoted_list};
use crate::formats::csv::cell::{composed, folded, number};
use crate::formats::csv::look::{dialect, unsupported};
use crate::formats::csv::preparation::{Field, Preparation};
use crate::formats::csv::reading::{Reading, Separator};
use crate::formats::csv::records::Record;
use crate::formats::csv::write::records;
use crate::humanize::counted;

/// The number of leading rows searched for a header.
const MAX_HEADER_SEARCH_ROWS: usize = 20;

/// The positions of a model's columns in a table.
pub(super) struct Positions {
    /// The field index of each model column.
    pub(super) columns: Vec<usize>,
    pub(super) label: Option<usize>,
    pub(super) width: usize,
}

pub(super) fn find(path: &Path, wanted: &Preparation) -> Result<(Reading, Positions), DataError> {
    let to_error = |problem| DataError::unsuitable(path, problem);
    if let Some(problem) = unsupported::type_of(&crate::head::read_head(path)?.0) {
        return Err(to_error(problem));
    }
    let encoding = encoding_of(path)?;
    let reading = |separator, first_line| Reading {
        encoding: Some(encoding.name().to_lowercase()),
        separator,
        first_line,
        ..Reading::default()
    };
    let dialect = dialect::find(path, encoding);
    if wanted.has_names() {
        let named = dialect
            .as_ref()
            .ok()
            .and_then(|found| Some((found, by_name(found.names.as_ref()?, wanted))));
        if let Some((found, Ok(positions))) = named {
            return Ok((reading(found.separator, found.first_line), positions));
        }
        // Dialect detection fails on a few rows or a single column, so search for the column names.
        for separator in Separator::ALL {
            if let Some((line, positions)) = header(path, &reading(separator, 0), wanted) {
                return Ok((reading(separator, line + 1), positions));
            }
        }
        if let Some((_, Err(problem))) = named {
            return Err(to_error(problem));
        }
    }
    let (reading, width) = match dialect {
        Ok(found) => (reading(found.separator, found.first_line), found.width),
        Err(_) if wanted.columns.len() == 1 => (reading(Separator::Semicolon, 0), 1),
        Err(error) => return Err(error),
    };
    Ok((reading, by_position(width, wanted).map_err(to_error)?))
}

/// Finds the line that contains all of the model's column names.
fn header(path: &Path, reading: &Reading, wanted: &Preparation) -> Option<(u64, Positions)> {
    // Any data row could match numeric column names, so check only the first row in that case.
    let are_numbers = wanted
        .columns
        .iter()
        .all(|column| number(&column.name, false).is_some());
    let (mut records, mut record) = (records(path, reading).ok()?, Record::default());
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
                .map(|name| composed(name).into_owned())
                .collect();
            Some((record.line, by_name(&names, wanted).ok()?))
        })
}

fn by_name(names: &[String], wanted: &Preparation) -> Result<Positions, String> {
    let mut alike: HashMap<String, Vec<usize>> = HashMap::new();
    for (position, name) in names
        .iter()
        .enumerate()
        .filter(|(_, name)| !name.is_empty())
    {
        alike.entry(folded(name)).or_default().push(position);
    }
    let find = |column: &Field| {
        let mut positions = alike
            .get(&folded(&column.name))
            .cloned()
            .unwrap_or_default();
        if positions.len() > 1 {
            positions.retain(|position| names[*position] == column.name);
        }
        positions
    };
    let (mut columns, mut absent) = (Vec::new(), Vec::new());
    for column in &wanted.columns {
        match find(column)[..] {
            [] => absent.push(column.name.clone()),
            [position] => columns.push(position),
            _ => {
                return Err(format!(
                    "several columns are named {}; make the names unique",
                    column.display_name()
                ));
            }
        }
    }
    if !absent.is_empty() {
        return Err(format!(
            "the table is missing {}, which the model was trained on; it has {}: add or \
             rename columns",
            quoted_list(&absent),
            quoted_list(names)
        ));
    }
    Ok(Positions {
        columns,
        label: find(&wanted.label).first().copied(),
        width: names.len(),
    })
}

fn by_position(width: usize, wanted: &Preparation) -> Result<Positions, String> {
    let (positions, label) = (
        wanted.columns.iter().map(|column| column.place),
        wanted.label.place,
    );
    let columns = if width == wanted.width {
        positions.collect()
    } else if width + 1 == wanted.width {
        positions
            .map(|position| position - usize::from(position > label))
            .collect()
    } else if width == wanted.columns.len() {
        (0..width).collect()
    } else {
        return Err(format!(
            "rows have {}; expected {} as in the training data, or {} without the label: \
             provide the same columns",
            counted(width as u64, "field"),
            wanted.width,
            wanted.width - 1
        ));
    };
    Ok(Positions {
        columns,
        label: (width == wanted.width).then_some(label),
        width,
    })
}
