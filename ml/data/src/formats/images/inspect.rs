//! Inspects an image folder: reads every header, and chooses the default shape of a sample.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use super::classes::Selection;
use super::decode::{decode_with_alpha, read_header};
use super::levels;
use super::listing::quoted_names;
use super::parallel;
use super::preprocessing::ImagePreprocessing;
use super::rules::ImageRules;
use crate::error::DataError;
use crate::findings::Inspection;
use crate::humanize::{format_count, format_integer};
use crate::objective::Objective;

/// By default, a sample has at most as many pixels as a square with this side, so that a model
/// trains on a CPU.
const DEFAULT_MAX_SIDE: usize = 64;

/// The number of images of each `[height, width]`.
type SizeCounts = BTreeMap<[usize; 2], u64>;

/// Inspects a folder. `shape` and `expected_classes` are the job's own values, if it sets them.
pub(super) fn inspect(
    root: &Path,
    objective: Objective,
    shape: Option<[usize; 3]>,
    expected_classes: Option<u32>,
    rules: ImageRules,
) -> Result<Inspection, DataError> {
    let Selection {
        listing,
        classes,
        mut warnings,
    } = Selection::read(root, objective, rules)?;
    let num_classes = classes.len() as u32;
    if let Some(expected) = expected_classes
        && ![0, expected].contains(&num_classes)
    {
        let problem = format!(
            "there are {num_classes} class subfolders, but data.num_classes = {expected}; remove \
             that key"
        );
        return Err(DataError::unsuitable(root, problem));
    }
    let mut sizes = SizeCounts::new();
    let mut is_gray = true;
    let mut with_alpha = Vec::new();
    let mut with_16_bits = Vec::new();
    let mut by_digest = HashMap::new();
    let mut copies = Vec::new();
    parallel::for_each(
        root,
        &listing.images,
        0,
        read_header,
        |name, (header, digest)| {
            with_alpha.extend(header.has_alpha.then(|| name.to_owned()));
            with_16_bits.extend(header.is_16_bit.then(|| name.to_owned()));
            if let Some(other) = by_digest.insert(digest, name.to_owned()) {
                copies.push([other, name.to_owned()]);
            }
            *sizes.entry(header.size).or_default() += 1;
            is_gray &= header.is_gray;
            Ok(())
        },
    )?;
    let [height, width] = default_size(&sizes);
    let default_shape = [if is_gray { 1 } else { 3 }, height, width];
    let mut preprocessing = ImagePreprocessing {
        rules,
        ..ImagePreprocessing::new(shape.unwrap_or(default_shape))
    };
    warnings.extend(levels::choose_background(
        root,
        &with_alpha,
        &mut preprocessing,
    )?);
    warnings.extend(levels::choose_range(
        root,
        &with_16_bits,
        &mut preprocessing,
    )?);
    warnings.extend(copies_warning(&copies, rules));
    let count = listing.images.len() as u64;
    Ok(Inspection {
        objective,
        parse_settings: serde_json::to_string(&preprocessing).expect("integers serialize"),
        num_features: preprocessing.num_features(),
        num_classes,
        summary: summary(count, num_classes, &sizes, preprocessing),
        warnings,
        count,
        classes,
        ..Inspection::default()
    })
}

/// Decodes every image that a job would use. Inspection decodes only some of them.
///
/// # Errors
/// Returns an error that names the damaged images.
pub fn check_pixels(root: &Path, inspection: &Inspection) -> Result<(), DataError> {
    let rules = ImagePreprocessing::rules_of(&inspection.parse_settings);
    let images = Selection::read(root, inspection.objective, rules)?
        .listing
        .images;
    let check = |path: &Path| decode_with_alpha(path, None).map(drop);
    parallel::for_each(root, &images, 0, check, |_, ()| Ok(()))
}

/// Returns a warning about pairs of identical files.
fn copies_warning(copies: &[[PathBuf; 2]], rules: ImageRules) -> Option<String> {
    let example = quoted_names(copies.first()?);
    let count = format_count(copies.len() as u64, "duplicate image");
    let effect = match rules {
        ImageRules::V1 => {
            "set data.parser_version = 3 to keep training images out of the validation set"
        }
        ImageRules::V3 => "copies stay together, in either the training or the validation set",
    };
    Some(format!(
        "found {count} (such as the pair {example}); {effect}"
    ))
}

/// Returns the size of most images, reduced if it is large. If no size has a majority, returns a
/// square based on the median of the shorter sides.
fn default_size(sizes: &SizeCounts) -> [usize; 2] {
    let half = sizes.values().sum::<u64>() / 2;
    let Some((&[height, width], _)) = sizes.iter().find(|(_, count)| **count > half) else {
        let fits = |side: &usize| {
            let sizes = sizes
                .iter()
                .filter(|([height, width], _)| height.min(width) >= side);
            sizes.map(|(_, count)| count).sum::<u64>() > half
        };
        return [(1..=DEFAULT_MAX_SIDE).rfind(fits).unwrap_or(1); 2];
    };
    let max_pixels = DEFAULT_MAX_SIDE * DEFAULT_MAX_SIDE;
    let size = if height * width <= max_pixels {
        [height, width]
    } else {
        // Multiples of 8 can be halved by three pooling layers.
        [(height, width), (width, height)].map(|(side, other)| {
            let scaled = (max_pixels * side / other).isqrt();
            (scaled / 8 * 8).clamp(8, max_pixels / 8).min(side)
        })
    };
    size.map(|side| side.min(super::preprocessing::MAX_SIDE))
}

fn summary(
    count: u64,
    num_classes: u32,
    sizes: &SizeCounts,
    preprocessing: ImagePreprocessing,
) -> String {
    let [channels, height, width] = preprocessing.shape;
    let classes = match num_classes {
        0 => String::new(),
        number => format!(" in {} classes", format_integer(number.into())),
    };
    let color = if channels == 1 { "grayscale" } else { "RGB" };
    let resized = match count - sizes.get(&[height, width]).unwrap_or(&0) {
        0 => String::new(),
        number if number == count => " (resized)".to_owned(),
        number => format!(" ({} resized)", format_integer(number)),
    };
    let images = format_count(count, "image");
    let background = match preprocessing.background {
        u8::MAX => "",
        0 => ", on a black background",
        _ => ", on a gray background",
    };
    let range = preprocessing.range.map_or(String::new(), |[black, white]| {
        format!(", with 16-bit values from {black} to {white}")
    });
    format!("{images}{classes}, read as {width}x{height} {color}{resized}{background}{range}")
}
