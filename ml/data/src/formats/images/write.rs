//! Writes the images of a folder to the sample cache, and reads them back. A sample is its 8-bit
//! pixel values, followed by its class as a little-endian u32 if it has one.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use super::classes::Selection;
use super::parallel;
use super::preprocessing::{ImagePreprocessing, append_features};
use crate::conversion::{Conversion, Metadata};
use crate::error::{DataError, MapWriteError};
use crate::holdout::Holdout;
use crate::table::TableStats;

/// Returns the size of a cached sample.
pub(crate) fn sample_bytes(num_features: usize, label_len: usize) -> usize {
    num_features.saturating_add(label_len * size_of::<u32>())
}

/// Appends the features and the label of a cached sample.
pub(crate) fn read_sample(
    sample: &[u8],
    num_features: usize,
    features: &mut Vec<f32>,
    labels: &mut Vec<u32>,
) {
    let (pixels, label) = sample.split_at(num_features);
    append_features(pixels, features);
    labels.extend(label.first_chunk().copied().map(u32::from_le_bytes));
}

pub(super) fn write(
    conversion: &Conversion<'_>,
    file: &File,
    write_error: MapWriteError<'_>,
) -> Result<Metadata, DataError> {
    let root = conversion.source;
    let rules = ImagePreprocessing::rules_of(conversion.parse_settings);
    let selection = Selection::read(root, conversion.objective, rules)?;
    let preprocessing = ImagePreprocessing::from_parse_settings(conversion.parse_settings)
        .filter(|settings| settings.num_features() == conversion.num_features)
        .filter(|_| selection.classes.len() == conversion.num_classes as usize)
        .ok_or_else(|| {
            let problem = "data.reading, data.shape and data.num_classes do not describe this \
                           folder; submit the job with the muster command, which inspects it";
            DataError::unsuitable(root, problem)
        })?;
    let images = &selection.listing.images;
    let mut out = BufWriter::with_capacity(1 << 20, file);
    // Identical samples share a group, and the split assigns whole groups.
    let mut by_digest = HashMap::new();
    let mut groups = Vec::new();
    let load = |path: &Path| preprocessing.load(path);
    parallel::for_each(
        root,
        images,
        conversion.num_features,
        load,
        |name, mut sample| {
            let new_group = by_digest.len() as u64;
            groups.push(if rules.is_v3() {
                *by_digest.entry(blake3::hash(&sample)).or_insert(new_group)
            } else {
                groups.len() as u64
            });
            if let Some(class) = selection.class_of(name) {
                sample.extend(class.to_le_bytes());
            }
            out.write_all(&sample).map_err(write_error)
        },
    )?;
    out.flush().map_err(write_error)?;
    let count = images.len() as u64;
    let num_groups = groups.iter().max().map_or(0, |last| last + 1);
    let holdout = Holdout::new(num_groups, conversion.holdout);
    let (validation, training): (Vec<u64>, Vec<u64>) =
        (0..count).partition(|row| holdout.is_held_out(groups[*row as usize]));
    let mut is_trained = vec![false; selection.classes.len()];
    for class in training
        .iter()
        .filter_map(|row| selection.class_of(&images[*row as usize]))
    {
        is_trained[class as usize] = true;
    }
    let absent = (0..).zip(is_trained).filter(|(_, is_trained)| !is_trained);
    Ok(Metadata {
        count,
        split: (num_groups < count && conversion.holdout > 0.0).then_some([training, validation]),
        stats: TableStats {
            classes: selection
                .classes
                .into_iter()
                .map(|(name, _)| name)
                .collect(),
            ..TableStats::default()
        },
        absent_classes: absent.map(|(class, _)| class).collect(),
        ..Metadata::default()
    })
}
