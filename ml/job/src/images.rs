//! Completes and checks the settings of a job whose data is a folder of images.

use std::path::Path;

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, Override};
use muster_data::formats::images::{CROP, ImagePreprocessing};
use muster_data::inspection::Inspection;
use muster_data::{DataError, DataHints};
use muster_inference::ModelCard;
use muster_trainer::keys;

use crate::error::Error;

/// Whether a path is a folder, other than one that holds a Parquet table.
pub(crate) fn is_image_folder(source: &Path) -> bool {
    source.is_dir() && !muster_data::is_parquet_folder(source)
}

/// Rejects a folder for a format that reads one file, before the folder is hashed.
pub(crate) fn check_source(source: &Path, hints: &DataHints) -> Result<(), DataError> {
    if hints.format.is_images() || !is_image_folder(source) {
        return Ok(());
    }
    let mut problem = "this is a folder; specify a file in it".to_owned();
    if !hints.format.is_tokens() {
        problem += ", or set data.format = \"images\"";
    }
    let path = source.to_owned();
    Err(DataError::Unsuitable { path, problem })
}

/// Returns the detected `data.shape` if the job has none, and checks `data.crop` against it.
pub(crate) fn shape(draft: &JobDraft, inspection: &Inspection) -> Result<Option<Override>, Error> {
    let shape @ [_, height, width] =
        ImagePreprocessing::from_parse_settings(&inspection.parse_settings)
            .expect("inspection chooses a valid shape")
            .shape;
    let side = height.min(width);
    if let Some(Value::Integer(crop)) = draft.value(CROP)
        && *crop >= side as i64
    {
        return Err(Error(format!(
            "{}: data.crop = {crop} can shift an image of {width}x{height} pixels out of view; it \
             is the padding, not the size of the crop: try crop = {}",
            draft.location(CROP),
            side / 8
        )));
    }
    let is_unset = draft.value(keys::data::SHAPE).is_none();
    Ok(is_unset.then(|| Override::inferred(keys::data::SHAPE, &format!("{shape:?}"))))
}

/// Adjusts the keys that a fine-tuning job inherits, if the job or the saved model reads images.
/// New images are converted to the model's shape. Preprocessing of another format does not apply.
pub(crate) fn adjust_inherited_keys(source: &Path, card: &ModelCard, paths: &mut Vec<&str>) {
    let is_folder = is_image_folder(source);
    if is_folder != card.images.is_some() {
        paths.retain(|path| !path.starts_with("data.") || *path == keys::data::HOLDOUT.path());
    }
    if is_folder && matches!(card.shape[..], [1 | 3, _, _]) {
        paths.push(keys::data::SHAPE.path());
    }
}
