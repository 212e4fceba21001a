//! Matching of a model's input columns to the columns of a new table. Columns are matched by name
//! if both sides have names, and otherwise by position.

use std::collections::HashMap;
use std::path::Path;

use crate::encoding::detect_encoding;
use crate::error::{DataError, quoted_list};
use crate::formats::csv::cell::{fold_case, normalize_nfc, parse_number};
use crate::formats::csv::inspect::{dialect, unsupported};
use crate::formats::csv::preprocessing::{Field, Preprocessing};
use crate::formats::csv::records::Record;
use crate::formats::csv::settings::{ParseSettings, Separator};
use crate::formats::csv::write::open_records;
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

pub(super) fn locate_columns(
    path: &Path,
    model: &Preprocessing,
) -> Result<(ParseSettings, Positions), DataError> {
    let to_error = |problem| DataError::unsuitable(path, problem);
    if let Some(problem) = unsupported::describe_file_type(&crate::head::read_head(path)?.0) {
        return Err(to_error(problem));
    }
    let encoding = detect_encoding(path)?;
    let make_settings = |separator, first_line| ParseSettings {
        encoding: Some(encoding.name().to_lowercase()),
        separator,
        first_line,
        ..ParseSettings::default()
    };
    let dialect = dialect::detect(path, encoding);
    if model.has_names() {
        let name_match = dialect
            .as_ref()
            .ok()
            .and_then(|detected| Some((detected, match_by_name(detected.names.as_ref()?, model))));
        if let Some((detected, Ok(positions))) = name_match {
            return Ok((
                make_settings(detected.separator, detected.first_line),
                positions,
            ));
        }
        // Dialect detection fails on a few rows or a single column, so search for the column names.
        for separator in Separator::ALL {
            if let Some((line, positions)) = find_header(path, &make_settings(separator, 0), model)
            {
                return Ok((make_settings(separator, line + 1), positions));
            }
        }
        if let Some((_, Err(problem))) = name_match {
            return Err(to_error(problem));
        }
    }
    let (settings, width) = match dialect {
        Ok(detected) => (
            make_settings(detected.separator, detected.first_line),
            detected.width,
        ),
        Err(_) if model.columns.len() == 1 => (make_settings(Separator::Semicolon, 0), 1),
        Err(error) => return Err(error),
    };
    Ok((settings, match_by_position(width, model).map_err(to_error)?))
}

/// Finds the line that contains all of the model's column names.
fn find_header(
    path: &Path,
    settings: &ParseSettings,
    model: &Preprocessing,
) -> Option<(u64, Positions)> {
    // Any data row could match numeric column names, so check only the first row in that case.
    let are_numbers = model
        .columns
        .iter()
        .all(|column| parse_number(&column.name, false).is_some());
    let (mut records, mut record) = (open_records(path, settings).ok()?, Record::default());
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
            Some((record.line, match_by_name(&names, model).ok()?))
        })
}

fn match_by_name(names: &[String], model: &Preprocessing) -> Result<Positions, String> {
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
    let (mut columns, mut missing) = (Vec::new(), Vec::new());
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
    Ok(Positions {
        columns,
        label: candidates(&model.label).first().copied(),
        width: names.len(),
    })
}

fn match_by_position(width: usize, model: &Preprocessing) -> Result<Positions, String> {
    let (positions, label) = (
        model.columns.iter().map(|column| column.index),
        model.label.index,
    );
    let columns = if width == model.width {
        positions.collect()
    } else if width + 1 == model.width {
        positions
            .map(|position| position - usize::from(position > label))
            .collect()
    } else if width == model.columns.len() {
        (0..width).collect()
    } else {
        return Err(format!(
            "rows have {}; expected {} as in the training data, or {} without the label: \
             provide the same columns",
            counted(width as u64, "field"),
            model.width,
            model.width - 1
        ));
    };
    Ok(Positions {
        columns,
        label: (width == model.width).then_some(label),
        width,
    })
}
