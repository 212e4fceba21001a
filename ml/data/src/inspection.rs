//! Inspects a data file's layout and contents, once, before a job is submitted. Each format
//! implements its own detection ([`crate::formats`]). No other step uses heuristics.
//!
//! The job stores the results, so every rank reads the same samples: the parse settings in
//! `data.reading`, and the dimensions in `data.shape` and `data.num_classes`. If a file is
//! ambiguous, the error names the key that the user must set.

use std::io::Write as _;
use std::path::Path;

use crate::binary_table::{BinaryTable, declarations};
use crate::cache::Cache;
use crate::digest::digest_file;
use crate::encoding;
use crate::error::DataError;
use crate::formats::{DataHints, FORMATS, Format, csv, images};
use crate::head::{FileHead, read_head};
use crate::source::Source;

pub use crate::findings::{Column, Inspection, Role};

/// A version string that is hashed into cache entry names. Change it whenever the inspection
/// results change, so that results from an older build are not reused.
const CACHE_VERSION: &str = "muster 17: data file inspection";

/// Detects the format of a file for which the user specified none. `label` names the encoding of
/// a text file.
///
/// # Errors
/// Returns an error if the file cannot be read or decoded.
pub fn format_of(path: &Path, label: Option<&str>) -> Result<&'static Format, DataError> {
    // An unknown label must not make the file count as binary.
    encoding::named(path, label)?;
    if BinaryTable::detect(path).is_some() {
        return Ok(&csv::FORMAT);
    }
    if path.is_dir() {
        return Ok(&images::FORMAT);
    }
    let encoding = match encoding::select(path.into(), label) {
        Ok(encoding) => Some(encoding),
        Err(DataError::Unsuitable { .. }) => None,
        Err(error) => return Err(error),
    };
    let mut formats = FORMATS.into_iter();
    let format = formats.find(|format| (format.could_match)(path, encoding));
    let format = format.expect("the last format accepts any file");
    // Invalid bytes make any file look like a table with a bad row. A text may keep them.
    if format == &csv::FORMAT {
        encoding::validate(path.into(), label)?;
    }
    Ok(format)
}

/// Inspects a file whose BLAKE3 digest is `digest`, or returns the cached results. `hints` holds
/// the optional job settings that guide the inspection.
///
/// # Errors
/// Returns an error with the location if the file is invalid or ambiguous.
pub fn inspect_file(path: &Path, digest: &str, hints: &DataHints) -> Result<Inspection, DataError> {
    find_cached(path, digest, hints)?.into_usable(path)
}

/// Like [`find`], but caches the results for a file whose BLAKE3 digest is `digest`.
///
/// # Errors
/// See [`inspect_file`].
pub fn find_cached(path: &Path, digest: &str, hints: &DataHints) -> Result<Inspection, DataError> {
    // The digest of a folder does not cover empty subfolders and skipped files.
    if hints.format.is_images() {
        return find(path, hints);
    }
    let cache = Cache::for_user();
    let mut hasher = blake3::Hasher::new_derive_key(CACHE_VERSION);
    let hints_json = serde_json::to_vec(hints).expect("strings and finite numbers serialize");
    for part in [digest.as_bytes(), hints.format.name.as_bytes(), &hints_json] {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let name = format!("found-{}", &hasher.finalize().to_hex()[..32]);
    let cache_error = |source| DataError::Cache {
        path: path.to_owned(),
        folder: cache.folder().to_owned(),
        source,
    };
    let parse = |bytes: &[u8]| serde_json::from_slice::<Inspection>(bytes).ok();
    let entry = cache.get(&name, cache_error, |mut file| {
        let inspection = find(path, hints)?;
        if digest_file(path)? != digest {
            return Err(DataError::unsuitable(
                path,
                "the file changed while it was being read; wait until it is completely written",
            ));
        }
        let json = serde_json::to_vec(&inspection).expect("strings and finite numbers serialize");
        file.write_all(&json).map_err(cache_error)
    })?;
    match parse(entry.bytes()) {
        Some(inspection) => Ok(inspection),
        None => {
            cache.remove(&name);
            find(path, hints)
        }
    }
}

/// Inspects a file without the cache. If a table is readable but unusable for training, the reason
/// is in [`Inspection::unusable_reason`].
///
/// # Errors
/// See [`inspect_file`].
pub fn find(path: &Path, hints: &DataHints) -> Result<Inspection, DataError> {
    if let Some(table) = BinaryTable::detect(path).filter(|_| hints.format.is_tokens()) {
        let problem = format!(
            "this is a table ({}), but the job needs text or token ids; export them to a file",
            table.name()
        );
        return Err(DataError::unsuitable(path, problem));
    }
    let layout = csv::choose_layout(path, hints)?;
    let source = Source::new(path, layout.as_ref());
    let (bytes, compression) = if hints.format.is_images() {
        (Vec::new(), None)
    } else {
        read_head(source)?
    };
    let declared = declarations(source)?;
    let mut warnings = declared.warnings;
    if let Some(sheet) = declared.sheet
        && layout.is_some()
        && hints.table.layout.sheet.is_none()
    {
        warnings.push(format!(
            "only the sheet {sheet:?} is read; to use another, set data.sheet (--sheet)"
        ));
    }
    let mut result = (hints.format.inspect)(
        &FileHead {
            path,
            layout: source.layout,
            compression,
            bytes: &bytes,
        },
        hints,
    );
    match &mut result {
        Ok(inspection) => inspection.warnings.extend(warnings),
        // A skipped sheet or column may be the cause.
        Err(
            DataError::Unsuitable { problem, .. }
            | DataError::BadLabel { problem, .. }
            | DataError::BadRow { problem, .. },
        ) => {
            problem.extend(warnings.iter().map(|warning| format!(". Note: {warning}")));
        }
        Err(_) => {}
    }
    result
}

#[cfg(test)]
mod tests;
