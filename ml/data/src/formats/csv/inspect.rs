//! Table inspection: detects the dialect, objective, label and features, and builds the
//! [`ParseSettings`] with which every training process reads the file.

mod columns;
pub(super) mod dialect;
mod duplicates;
mod evidence;
mod features;
mod guess;
mod header;
mod interpretation;
pub(super) mod label;
mod problems;
mod scan;
mod series;
mod summary;
mod targets;
mod task;
pub(super) mod unsupported;
mod warnings;

use std::path::Path;

use encoding_rs::Encoding;

use self::columns::Table;
use self::dialect::{Dialect, MAX_COLUMNS};
use self::evidence::Evidence;
use self::interpretation::Interpretation;
use self::label::Candidates;
use self::problems::width_problem;
use super::options::{Options, ParserVersion};
use super::records::MAX_FIELDS;
use super::settings::ParseSettings;
use crate::encoding::detect_encoding;
use crate::error::DataError;
use crate::findings::Inspection;
use crate::head::FileHead;
use crate::objective::Objective;
use crate::preprocessing::MissingValues;

/// Whether a file is a single column of numbers. Format detection reports such a file as text, but
/// it can also be read as a time series.
#[must_use]
pub fn is_single_column(path: &Path) -> bool {
    detect_encoding(path).is_ok_and(|encoding| dialect::single_column(path, encoding).is_some())
}

/// Whether a file is a table whose numbers have thousands separators, and which format detection
/// therefore reports as text.
#[must_use]
pub fn is_grouped_table(path: &Path) -> bool {
    let dialect =
        detect_encoding(path).and_then(|encoding| dialect::detect(path, encoding, MAX_COLUMNS));
    dialect.is_ok_and(|dialect| dialect.resembles_prose)
}

/// Whether a file could be a table.
pub(super) fn could_be_table(path: &Path, encoding: Option<&'static Encoding>) -> bool {
    let Some(encoding) = encoding else {
        return false;
    };
    // A file with an invalid row still counts as a table.
    !matches!(
        dialect::detect(path, encoding, MAX_COLUMNS),
        Err(DataError::Unsuitable { .. })
            | Ok(Dialect {
                resembles_prose: true,
                ..
            })
    )
}

/// Inspects a table.
pub(super) fn inspect(head: &FileHead<'_>, options: &Options<'_>) -> Result<Inspection, DataError> {
    let path = head.path;
    if let Some(problem) = unsupported::describe_file_type(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let encoding = detect_encoding(path)?;
    let dialect = &detect_dialect(path, encoding, options)?;
    let mut settings = ParseSettings {
        encoding: (encoding != encoding_rs::UTF_8).then(|| encoding.name().to_lowercase()),
        separator: dialect.separator,
        first_line: if dialect.first_line > 1 {
            dialect.first_line
        } else {
            0
        },
        standardize: options.standardize,
        ..ParseSettings::default()
    };
    let candidates = &Candidates::new(path, dialect, options)?;
    let mut table = profile_columns(path, dialect, &settings, candidates, options)?;
    if options.version >= ParserVersion::V3 {
        settings.thousands = table.thousands_separators(dialect.separator);
    }
    if !settings.thousands.is_empty() {
        table = profile_columns(path, dialect, &settings, candidates, options)?;
    }
    let table = &table;
    let evidence = Evidence {
        path,
        dialect,
        table,
        candidates,
        options,
    };
    let mut interpretation = Interpretation::choose(&evidence, settings)?;
    let mut problem = interpretation.problem();
    let mut num_rows = table.num_rows;
    if interpretation.settings.missing == Some(MissingValues::Drop) && problem.is_none() {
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
    Ok(inspection)
}

/// Detects the dialect, by the rules of the job's parser version.
fn detect_dialect(
    path: &Path,
    encoding: &'static Encoding,
    options: &Options<'_>,
) -> Result<Dialect, DataError> {
    let is_v2 = options.version >= ParserVersion::V2;
    let max_columns = if is_v2 { MAX_COLUMNS } else { MAX_FIELDS };
    let mut dialect =
        if options.allows(Objective::Regression) || options.allows(Objective::Unsupervised) {
            dialect::detect_any_width(path, encoding, max_columns)?
        } else {
            dialect::detect(path, encoding, max_columns)?
        };
    match options.version {
        ParserVersion::V1 => {}
        ParserVersion::V2 => dialect.accept_likely_header(),
        ParserVersion::V3 => dialect.accept_any_header(),
    }
    Ok(dialect)
}

/// Reads all rows, and collects the statistics of each column.
fn profile_columns(
    path: &Path,
    dialect: &Dialect,
    settings: &ParseSettings,
    candidates: &Candidates,
    options: &Options<'_>,
) -> Result<Table, DataError> {
    let profile = |tracks_numbers: &dyn Fn(usize) -> bool| {
        columns::profile(
            path,
            dialect,
            settings,
            options.version,
            tracks_numbers,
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
