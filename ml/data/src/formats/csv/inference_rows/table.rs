//! Finds the sheet of new data that has a model's columns, and the cells in it that are not data.

use std::path::Path;

use muster_tables::DeclaredType;

use super::positions::{NewTable, locate};
use crate::binary_table::{BinaryTable, declarations, sheet_layouts};
use crate::error::DataError;
use crate::formats::csv::survey::survey;
use crate::preprocessing::Preprocessing;
use crate::source::{Layout, Source};

/// Finds the table in a file, by the rules of the model's parser version.
pub(super) fn find(
    path: &Path,
    model: &Preprocessing,
    classes: &[String],
) -> Result<NewTable, DataError> {
    let mut table = match &model.layout {
        Some(trained) => search(path, trained, model, classes)?,
        None => locate(path.into(), model, classes)?,
    };
    let declared = declarations(Source::new(path, table.settings.layout.as_ref()))?;
    table.notices.splice(..0, declared.warnings.clone());
    if model.layout.is_none() {
        return Ok(table);
    }
    if let (Some(sheet), None) = (&declared.sheet, &model.requested_sheet) {
        table.notices.push(format!(
            "only the sheet {sheet:?} is read; to use another, add --sheet"
        ));
    }
    let positions = &table.positions;
    table
        .note_columns
        .retain(|index| !positions.columns.contains(index));
    let findings = survey(
        path,
        &mut table.settings,
        &declared,
        positions.width,
        &table.note_columns,
    )?;
    table
        .notices
        .extend(findings.into_iter().map(|finding| finding.action));
    for (field, index) in positions.numeric_fields(model) {
        if field.is_duration != (declared.column(index).kind == Some(DeclaredType::Duration)) {
            table.notices.push(format!(
                "only one of this file and the training data declares {} as a duration; check \
                 that the other has it in seconds",
                field.display_name()
            ));
        }
    }
    Ok(table)
}

/// Tries the layout of the training file, then the default one, and then each sheet.
fn search(
    path: &Path,
    trained: &Layout,
    model: &Preprocessing,
    classes: &[String],
) -> Result<NewTable, DataError> {
    let attempt = |layout: &Layout| locate(Source::new(path, Some(layout)), model, classes);
    let requested = model.requested_sheet.clone();
    if requested.is_some()
        && path.exists()
        && !matches!(BinaryTable::detect(path), Some(BinaryTable::Workbook(_)))
    {
        return Err(DataError::unsuitable(
            path,
            "this is not a workbook; remove --sheet",
        ));
    }
    let same = Layout {
        sheet: requested.clone().or_else(|| trained.sheet.clone()),
        ..trained.clone()
    };
    let default = Layout {
        sheet: requested,
        header_line: None,
        ..trained.clone()
    };
    attempt(&same)
        .or_else(|_| attempt(&default))
        .or_else(|error| {
            if default.sheet.is_some() {
                return Err(error);
            }
            sheet_layouts(path, &default)
                .iter()
                .find_map(|layout| attempt(layout).ok())
                .ok_or(error)
        })
}
