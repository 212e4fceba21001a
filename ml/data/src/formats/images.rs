//! The `images` format: a folder of PNG, JPEG, WebP and BMP files, with one subfolder per class.
//!
//! `listing` finds the images in a fixed order, and `classes` derives their labels. `inspect` reads
//! their headers and chooses the [`ImagePreprocessing`], which applies `decode`, `orientation` and
//! `resize`. `write` caches the resulting pixels, and [`Augmentation`] varies them during training.
//! [`ImageReader`] applies the same preprocessing to new images at inference time. `parallel` runs
//! work on many files. `levels` keeps dim and transparent images visible, if the [`ImageRules`]
//! allow it.

mod augmentation;
mod classes;
mod decode;
mod image;
mod inspect;
mod levels;
mod listing;
mod orientation;
mod parallel;
mod preprocessing;
mod reader;
mod resize;
mod rules;
mod write;

use std::path::{Path, PathBuf};

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, Key, Kind};

use super::csv::ParserVersion;
use super::{DataHints, Format, KeyError};
use crate::error::DataError;
use crate::keys;

pub use self::augmentation::{Augmentation, CROP, FLIP};
pub use self::inspect::check_pixels;
pub use self::preprocessing::ImagePreprocessing;
pub use self::reader::ImageReader;
pub use self::rules::ImageRules;

pub(crate) use self::listing::Listing;
pub(crate) use self::write::{read_sample, sample_bytes};

/// The registry entry for this format.
pub static FORMAT: Format = Format {
    name: "images",
    about: "a folder of PNG, JPEG, WebP and BMP files, with one subfolder per class",
    keys: &KEYS,
    has_tokens: false,
    // A folder is recognized before any file is read.
    could_match: |_, _| false,
    hints: parse_hints,
    inspect: |head, hints| {
        let objective = hints.objectives.first().copied().unwrap_or_default();
        inspect::inspect(
            head.path,
            objective,
            hints.image_shape,
            hints.num_classes,
            rules_for(hints),
        )
    },
    write: write::write,
};

const KEYS: [Key; 5] = [
    keys::SHAPE.key.example("[3, 32, 32]").about(
        "The size that images are resized and cropped to, as [channels, height, width] with 1 or \
         3 channels; default: their own size, reduced to about 64x64.",
    ),
    keys::NUM_CLASSES
        .key
        .kind(Kind::Integer {
            min: 2,
            max: classes::MAX_CLASSES as u64,
        })
        .about("The number of classes; default: the number of subfolders."),
    FLIP.key,
    CROP.key,
    keys::PARSER_VERSION.key.about(
        "The version of the rules for reading the images; default: 6, or the version that a \
         resumed job started with.",
    ),
];

/// Returns the class folders and images that a job may read, relative to `folder`. A copy of only
/// these has the same digest and samples.
///
/// # Errors
/// Returns an error if the folder cannot be read.
pub fn list(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    let listing = Listing::read(folder, ImageRules::V3)?;
    Ok([listing.folders, listing.images].concat())
}

/// Returns the rules that a job's hints select.
#[must_use]
pub fn rules_for(hints: &DataHints) -> ImageRules {
    if hints.parser_version >= Some(ParserVersion::V3) {
        ImageRules::V3
    } else {
        ImageRules::V1
    }
}

fn parse_hints(draft: &JobDraft, hints: &mut DataHints) -> Vec<KeyError> {
    hints.parser_version = draft
        .value(keys::PARSER_VERSION)
        .map(|version| match version {
            Value::Integer(3..) => ParserVersion::V3,
            _ => ParserVersion::V1,
        });
    let Some(Value::Integers(sizes)) = draft.value(keys::SHAPE) else {
        return Vec::new();
    };
    let shape = sizes.iter().map(|size| usize::try_from(*size).unwrap_or(0));
    let shape = <[usize; 3]>::try_from(shape.collect::<Vec<_>>()).ok();
    hints.image_shape = shape.filter(|shape| ImagePreprocessing::new(*shape).is_valid());
    if hints.image_shape.is_some() {
        return Vec::new();
    }
    let message = format!(
        "data.shape is {sizes:?}; expected [channels, height, width] with 1 or 3 channels and \
         sides of at most {}, e.g. shape = [3, 32, 32]",
        preprocessing::MAX_SIDE
    );
    vec![(keys::SHAPE.path(), message)]
}

#[cfg(test)]
mod tests;
