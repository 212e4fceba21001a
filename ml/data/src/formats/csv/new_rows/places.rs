//! Finds the columns of a model in another table: by their names where both have names, else by their places.

use std::collections::HashMap;
use std::path::Path;

use crate::encoding::encoding_of;
use crate::error::{DataError, listed};
use crate::formats::csv::cell::{composed, folded, number};
use crate::formats::csv::look::{dialect, unsupported};
use crate::formats::csv::preparation::{Field, Preparation};
use crate::formats::csv::reading::{Reading, Separator};
use crate::formats::csv::records::Record;
use crate::formats::csv::write::records;
use crate::humanize::counted;

/// A header is looked for among so many rows.
const MAX_TITLES: usize = 20;

/// Where a table has what a model needs.
pub(super) struct Places {
    /// The field of each of the model's columns.
    pub(super) columns: Vec<usize>,
    pub(super) label: Option<usize>,
    pub(super) width: usize,
}

pub(super) fn find(path: &Path, wanted: &Preparation) -> Result<(Reading, Places), DataError> {
    let unfit = |fault| DataError::unfit(path, fault);
    if let Some(fault) = unsupported::type_of(&crate::head::beginning(path)?.0) {
        return Err(unfit(fault));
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
            .and_then(|found| Some((found, by_names(found.names.as_ref()?, wanted))));
        if let Some((found, Ok(places))) = named {
            return Ok((reading(found.separator, found.first_line), places));
        }
        // A few rows, or one column, show no dialect. The names do.
        for separator in Separator::ALL {
            if let Some((line, places)) = header(path, &reading(separator, 0), wanted) {
                return Ok((reading(separator, line + 1), places));
            }
        }
        if let Some((_, Err(fault))) = named {
            return Err(unfit(fault));
        }
    }
    let (reading, width) = match dialect {
        Ok(found) => (reading(found.separator, found.first_line), found.width),
        Err(_) if wanted.columns.len() == 1 => (reading(Separator::Semicolon, 0), 1),
        Err(error) => return Err(error),
    };
    Ok((reading, by_places(width, wanted).map_err(unfit)?))
}

/// The line that names all columns.
fn header(path: &Path, reading: &Reading, wanted: &Preparation) -> Option<(u64, Places)> {
    // Any row may have names that are numbers: then only the first one counts.
    let are_numbers = wanted
        .columns
        .iter()
        .all(|column| number(&column.name, false).is_some());
    let (mut records, mut record) = (records(path, reading).ok()?, Record::default());
    (0..if are_numbers { 1 } else { MAX_TITLES }).find_map(|_| {
        records
            .read(&mut record)
            .ok()
            .filter(|is_there| *is_there)?;
        let names: Vec<String> = record
            .fields()
            .map(|name| composed(name).into_owned())
            .collect();
        Some((record.line, by_names(&names, wanted).ok()?))
    })
}

fn by_names(names: &[String], wanted: &Preparation) -> Result<Places, String> {
    let mut alike: HashMap<String, Vec<usize>> = HashMap::new();
    for (place, name) in names
        .iter()
        .enumerate()
        .filter(|(_, name)| !name.is_empty())
    {
        alike.entry(folded(name)).or_default().push(place);
    }
    let find = |column: &Field| {
        let mut places = alike
            .get(&folded(&column.name))
            .cloned()
            .unwrap_or_default();
        if places.len() > 1 {
            places.retain(|place| names[*place] == column.name);
        }
        places
    };
    let (mut columns, mut absent) = (Vec::new(), Vec::new());
    for column in &wanted.columns {
        match find(column)[..] {
            [] => absent.push(column.name.clone()),
            [place] => columns.push(place),
            _ => {
                return Err(format!(
                    "several columns are called {}; give each a name of its own",
                    column.words()
                ));
            }
        }
    }
    if !absent.is_empty() {
        return Err(format!(
            "the table lacks {}, which the model learnt from; it has {}: add or rename columns",
            listed(&absent),
            listed(names)
        ));
    }
    Ok(Places {
        columns,
        label: find(&wanted.label).first().copied(),
        width: names.len(),
    })
}

fn by_places(width: usize, wanted: &Preparation) -> Result<Places, String> {
    let (places, label) = (
        wanted.columns.iter().map(|column| column.place),
        wanted.label.place,
    );
    let columns = if width == wanted.width {
        places.collect()
    } else if width + 1 == wanted.width {
        places
            .map(|place| place - usize::from(place > label))
            .collect()
    } else if width == wanted.columns.len() {
        (0..width).collect()
    } else {
        return Err(format!(
            "rows have {}; expected {} as the model's data had, or {} without the label: give the same columns",
            counted(width as u64, "field"),
            wanted.width,
            wanted.width - 1
        ));
    };
    Ok(Places {
        columns,
        label: (width == wanted.width).then_some(label),
        width,
    })
}
