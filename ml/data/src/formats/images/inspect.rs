//! Inspects an image folder: reads every header, and chooses the default shape of a sample.

use std::collections::BTreeMap;
use std::path::Path;

use super::classes::Selection;
use super::decode::{decode, read_header};
use super::parallel;
use super::preprocessing::ImagePreprocessing;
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
) -> Result<Inspection, DataError> {
    let Selection {
        listing,
        classes,
        warnings,
    } = Selection::read(root, objective)?;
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
    let (mut sizes, mut is_gray) = (SizeCounts::new(), true);
    parallel::for_each(root, &listing.images, 0, read_header, |_, header| {
        *sizes.entry(header.size).or_default() += 1;
        is_gray &= header.is_gray;
        Ok(())
    })?;
    let [height, width] = default_size(&sizes);
    let default_shape = [if is_gray { 1 } else { 3 }, height, width];
    let preprocessing = ImagePreprocessing::new(shape.unwrap_or(default_shape));
    let count = listing.images.len() as u64;
    Ok(Inspection {
        objective,
        parse_settings: serde_json::to_string(&preprocessing).expect("integers serialize"),
        num_features: preprocessing.num_features(),
        num_classes,
        summary: summary(count, num_classes, &sizes, preprocessing.shape),
        warnings,
        count,
        classes,
        ..Inspection::default()
    })
}

/// Decodes every image that a job would use. Inspection reads only their headers.
///
/// # Errors
/// Returns an error that names the damaged images.
pub fn check_pixels(root: &Path, objective: Objective) -> Result<(), DataError> {
    let images = Selection::read(root, objective)?.listing.images;
    let check = |path: &Path| decode(path, 0).map(drop);
    parallel::for_each(root, &images, 0, check, |_, ()| Ok(()))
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
    let size = match height * width <= max_pixels {
        true => [height, width],
        // Multiples of 8 can be halved by three pooling layers.
        false => [(height, width), (width, height)].map(|(side, other)| {
            let scaled = (max_pixels * side / other).isqrt();
            (scaled / 8 * 8).clamp(8, max_pixels / 8).min(side)
        }),
    };
    size.map(|side| side.min(super::preprocessing::MAX_SIDE))
}

fn summary(count: u64, num_classes: u32, sizes: &SizeCounts, shape: [usize; 3]) -> String {
    let [channels, height, width] = shape;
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
    format!("{images}{classes}, read as {width}x{height} {color}{resized}")
}
