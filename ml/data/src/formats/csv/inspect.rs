//! Table inspection: detects the dialect, objective, label and features, and builds the
//! [`ParseSettings`] with which every training process reads the file.

mod columns;
pub(super) mod dialect;
mod duplicates;
mod evidence;
mod features;
mod guess;
mod header;
mod heading;
mod interpretation;
pub(super) mod label;
mod leaks;
mod problems;
mod scan;
mod series;
mod spellings;
mod summary;
mod targets;
mod task;
mod text_columns;
mod types;
pub(super) mod unsupported;
mod warnings;

use std::path::Path;

use encoding_rs::Encoding;

use self::columns::{Table, Typing};
use self::dialect::{Dialect, MAX_COLUMNS};
use self::evidence::Evidence;
use self::interpretation::Interpretation;
use self::label::Candidates;
use self::problems::width_problem;
use self::text_columns::TextColumns;
use self::types::Types;
use super::options::{Label, Options};
use super::records::MAX_FIELDS;
use super::repeated_names;
use super::settings::ParseSettings;
use super::survey::{Finding, survey};
use crate::binary_table::{BinaryTable, declarations, sheet_layouts};
use crate::encoding;
use crate::error::DataError;
use crate::findings::Inspection;
use crate::head::FileHead;
use crate::keys;
use crate::objective::Objective;
use crate::parser_version::ParserVersion;
use crate::source::{Layout, Source};

/// Whether a file is a single column of numbers. Format detection reports such a file as text, but
/// it can also be read as a time series.
#[must_use]
pub fn is_single_column(path: &Path, encoding_label: Option<&str>) -> bool {
    encoding::select(path.into(), encoding_label)
        .is_ok_and(|encoding| dialect::single_column(path.into(), encoding).is_some())
}

/// Whether a file is a table whose numbers have thousands separators, and which format detection
/// therefore reports as text.
#[must_use]
pub fn is_grouped_table(path: &Path, encoding_label: Option<&str>) -> bool {
    let dialect = encoding::select(path.into(), encoding_label)
        .and_then(|encoding| dialect::detect(path.into(), encoding, MAX_COLUMNS));
    dialect.is_ok_and(|dialect| dialect.resembles_prose)
}

/// Whether a file could be a table.
pub(super) fn could_be_table(path: &Path, encoding: Option<&'static Encoding>) -> bool {
    let Some(encoding) = encoding else {
        return false;
    };
    // A file with an invalid row still counts as a table.
    !matches!(
        dialect::detect(path.into(), encoding, MAX_COLUMNS),
        Err(DataError::Unsuitable { .. })
            | Ok(Dialect {
                resembles_prose: true,
                ..
            })
    )
}

/// Returns the layout of a job from parser version 4 on. Its sheet is the first one with the label.
pub(super) fn choose_layout(
    path: &Path,
    options: &Options<'_>,
) -> Result<Option<Layout>, DataError> {
    if options.version < ParserVersion::V4 {
        let problem = "data.sheet, header_line, keep, types, unlabelled, gaps and linear_path need \
                       data.parser_version = 4 or later; set it, or remove those keys";
        return if options.table.is_default() {
            Ok(None)
        } else {
            Err(DataError::unsuitable(path, problem))
        };
    }
    let layout = &Layout {
        distinguishes_repeated_names: options.version >= ParserVersion::V5,
        ..options.table.layout.clone()
    };
    let is_workbook = matches!(BinaryTable::detect(path), Some(BinaryTable::Workbook(_)));
    if layout.sheet.is_some() && !is_workbook && path.exists() {
        let problem = "this is not a workbook; remove data.sheet (--sheet)";
        return Err(DataError::unsuitable(path, problem));
    }
    let label = match options.label {
        Some(Label::Name(name)) => Some(name),
        _ => options.targets.first(),
    };
    let Some(label) = label.filter(|_| is_workbook && layout.sheet.is_none()) else {
        return Ok(Some(layout.clone()));
    };
    let has_label = |layout: &Layout| {
        let dialect = detect_dialect(Source::new(path, Some(layout)), encoding_rs::UTF_8, options);
        dialect.is_ok_and(|dialect| {
            label::find_column(
                dialect.names.as_deref(),
                dialect.width,
                keys::LABEL.path(),
                label,
            )
            .is_ok()
        })
    };
    if has_label(layout) {
        return Ok(Some(layout.clone()));
    }
    let found = sheet_layouts(path, layout).into_iter().find(has_label);
    Ok(found.or_else(|| Some(layout.clone())))
}

/// Inspects a table.
pub(super) fn inspect(head: &FileHead<'_>, options: &Options<'_>) -> Result<Inspection, DataError> {
    let path = head.path;
    if let Some(problem) = unsupported::describe_file_type(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let source = Source::new(path, head.layout);
    let declared = &declarations(source)?;
    let encoding = encoding::validate(source, options.encoding)?;
    let dialect = &detect_dialect(source, encoding, options)?;
    check_has_rows(path, dialect, options)?;
    let mut settings = ParseSettings {
        encoding: (encoding != encoding_rs::UTF_8).then(|| encoding.name().to_lowercase()),
        separator: dialect.separator,
        first_line: if dialect.first_line > 1 {
            dialect.first_line
        } else {
            0
        },
        standardize: options.standardize,
        layout: head.layout.cloned(),
        ..ParseSettings::default()
    };
    let findings = survey(
        path,
        &mut settings,
        declared,
        dialect.width,
        &dialect.heading.note_columns,
    )?;
    let mut types = Types::listed(path, dialect, options)?;
    let candidates = &Candidates::new(path, dialect, options)?;
    let mut table = profile_columns(path, dialect, &settings, candidates, &types, options)?;
    if options.version >= ParserVersion::V3 {
        settings.thousands = table.thousands_separators(dialect.separator);
    }
    let profile =
        |types: &Types| profile_columns(path, dialect, &settings, candidates, types, options);
    let type_warnings = match options.version {
        ParserVersion::V1 | ParserVersion::V2 | ParserVersion::V3 => Vec::new(),
        ParserVersion::V4 => types.add_declared(declared, dialect, &table, candidates, options),
        ParserVersion::V5 | ParserVersion::V6 => {
            let thousands = &settings.thousands;
            let text = TextColumns::new(declared, dialect, &table, thousands, candidates, options);
            types.add_declared_text(&text, dialect, candidates, profile)?
        }
    };
    settings
        .thousands
        .retain(|index, _| !types.is_category(*index));
    if !settings.thousands.is_empty() || !types.declared_categories.is_empty() {
        table = profile_columns(path, dialect, &settings, candidates, &types, options)?;
    }
    let table = &table;
    types.check_numbers(path, dialect, table)?;
    let sample = &leaks::Sample::read(path, &settings, table)?;
    let evidence = Evidence {
        path,
        dialect,
        table,
        declared,
        sample,
        candidates,
        options,
    };
    let mut interpretation = Interpretation::choose(&evidence, settings)?;
    if let Some(index) = guessed_text_target(&evidence, &interpretation.settings) {
        return inspect_with_guess(head, options, dialect, index);
    }
    let mut problem = interpretation.problem();
    let mut num_rows = table.num_rows;
    if interpretation.settings.drops_rows() && problem.is_none() {
        num_rows = interpretation.recount_rows()?;
        if num_rows == 0 {
            let message = "every row has a missing value; set data.missing = \"mean\", or exclude \
                 the incomplete columns with data.columns";
            problem = Some((0, message.to_owned()));
        }
    }
    let duplicates = interpretation.duplicates_warning()?;
    let mut inspection = interpretation.into_inspection(head.compression, num_rows, problem);
    inspection.warnings.extend(duplicates);
    inspection
        .warnings
        .extend_from_slice(&dialect.heading.warnings);
    inspection
        .warnings
        .extend(findings.into_iter().map(Finding::into_warning));
    inspection.warnings.extend(type_warnings);
    Ok(inspection)
}

/// Rejects a file that has only a header.
fn check_has_rows(path: &Path, dialect: &Dialect, options: &Options<'_>) -> Result<(), DataError> {
    // Parser versions 1 to 4 read such a line as the only sample of an unsupervised job.
    let is_sample = options.version < ParserVersion::V5 && options.allows(Objective::Unsupervised);
    let problem = "the table has a header, but no rows below it; add the rows, or check the query \
                   or filter that exported it";
    match dialect.lone_header {
        Some(line) if !is_sample => Err(DataError::row(path, line, problem)),
        _ => Ok(()),
    }
}

/// Returns a guessed regression target that must be read as classes, because the file declares text.
fn guessed_text_target(evidence: &Evidence<'_>, settings: &ParseSettings) -> Option<usize> {
    let options = evidence.options;
    let index = *settings.targets.first()?;
    let is_text = options.version >= ParserVersion::V5
        && options.label.is_none()
        && options.allows(Objective::Classification)
        && evidence.table.columns[index].typing == Typing::Detected
        && text_columns::is_text(evidence.declared, index);
    is_text.then_some(index)
}

/// Inspects a table again, with the column at `index` as its guessed label.
fn inspect_with_guess(
    head: &FileHead<'_>,
    options: &Options<'_>,
    dialect: &Dialect,
    index: usize,
) -> Result<Inspection, DataError> {
    let label = Label::Number(index + 1);
    let options = Options {
        label: Some(&label),
        ..options.clone()
    };
    let guess = format!("guessed that the label is {}", dialect.column_name(index));
    match inspect(head, &options) {
        Ok(inspection) => Ok(Inspection {
            label_guess: Some(guess),
            ..inspection
        }),
        Err(DataError::BadLabel { path, problem }) => {
            Err(DataError::label(&path, format!("{guess}; {problem}")))
        }
        Err(error) => Err(error),
    }
}

/// Detects the dialect, by the rules of the job's parser version.
fn detect_dialect(
    source: Source<'_>,
    encoding: &'static Encoding,
    options: &Options<'_>,
) -> Result<Dialect, DataError> {
    let is_v2 = options.version >= ParserVersion::V2;
    let max_columns = if is_v2 { MAX_COLUMNS } else { MAX_FIELDS };
    let mut dialect =
        if options.allows(Objective::Regression) || options.allows(Objective::Unsupervised) {
            dialect::detect_any_width(source, encoding, max_columns)?
        } else {
            dialect::detect(source, encoding, max_columns)?
        };
    match options.version {
        ParserVersion::V1 => {}
        ParserVersion::V2 => dialect.accept_likely_header(),
        _ => dialect.accept_any_header(),
    }
    if options.version >= ParserVersion::V5
        && let Some(names) = &mut dialect.names
    {
        dialect.repeated = repeated_names::rename(names);
    }
    Ok(dialect)
}

/// Reads all rows, and collects the statistics of each column.
fn profile_columns(
    path: &Path,
    dialect: &Dialect,
    settings: &ParseSettings,
    candidates: &Candidates,
    types: &Types,
    options: &Options<'_>,
) -> Result<Table, DataError> {
    let profile = |tracks_numbers: &dyn Fn(usize) -> bool| {
        columns::profile(
            path,
            dialect,
            settings,
            options.version,
            tracks_numbers,
            |index| types.of(index),
            |num_fields| width_problem(dialect, options, num_fields),
        )
    };
    let table = profile(&|index| candidates.contains(index))?;
    let mixed_columns = table.mixed_columns();
    if mixed_columns.is_empty() {
        return Ok(table);
    }
    // Profile again to collect the distinct numbers of the mixed columns. The first pass does not
    // collect them for most columns, because a large file may have millions.
    profile(&|index| candidates.contains(index) || mixed_columns.contains(&index))
}
