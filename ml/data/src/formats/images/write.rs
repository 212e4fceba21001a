//! Writes the images of a folder to the sample cache, and reads them back. A sample is its 8-bit
//! pixel values, followed by its class as a little-endian u32 if it has one.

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
    let selection = Selection::read(root, conversion.objective)?;
    let preprocessing = ImagePreprocessing::from_parse_settings(conversion.parse_settings)
        .filter(|settings| settings.num_features() == conversion.num_features)
        .filter(|_| selection.classes.len() == conversion.num_classes as usize)
        .ok_or_else(|| {
            let problem = "data.reading, data.shape and data.num_classes do not describe this \
                           folder; submit the job with the muster command, which inspects it";
            DataError::unsuitable(root, problem)
        })?;
    let images = &selection.listing.images;
    let holdout = Holdout::new(images.len() as u64, conversion.holdout);
    let mut is_trained = vec![false; selection.classes.len()];
    let (mut out, mut count) = (BufWriter::with_capacity(1 << 20, file), 0);
    let load = |path: &Path| preprocessing.load(path);
    parallel::for_each(
        root,
        images,
        conversion.num_features,
        load,
        |name, mut sample| {
            if let Some(class) = selection.class_of(name) {
                sample.extend(class.to_le_bytes());
                is_trained[class as usize] |= !holdout.is_held_out(count);
            }
            count += 1;
            out.write_all(&sample).map_err(write_error)
        },
    )?;
    out.flush().map_err(write_error)?;
    let absent = (0..).zip(is_trained).filter(|(_, is_trained)| !is_trained);
    Ok(Metadata {
        count,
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
