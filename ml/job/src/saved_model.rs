//! Completes a fine-tuning job from the saved model in `model.from`. The job inherits the model's
//! path and digest, and settings from its model card (the metadata saved with the model).

use std::path::{Path, PathBuf};

use muster_cluster::job::draft::{Value, resolve_path};
use muster_cluster::job::{JobDraft, Override, TypedKey};
use muster_data::Objective;
use muster_data::formats::csv::InferenceRows;
use muster_inference::{ModelCard, ParameterChoice, SavedModel};
use muster_models::FAMILIES;
use muster_models::families::gpt;
use muster_trainer::inputs::local_model;
use muster_trainer::keys;

use crate::error::Error;
use crate::objective;

/// The location of a saved model's files.
#[derive(Debug)]
pub struct ModelLocation {
    /// An exported model file, or a folder of checkpoints. Either may be a URL.
    pub path: PathBuf,
    /// Whether a running job may still write and delete checkpoints there.
    pub is_running: bool,
}

impl ModelLocation {
    /// Opens the model, after downloading it if it is in a bucket.
    ///
    /// # Errors
    /// Returns an error if no model is found, or if it is truncated or modified.
    pub fn open(&self, choice: ParameterChoice) -> Result<SavedModel, Error> {
        let path = local_model(&self.path).map_err(Error::with_causes)?;
        SavedModel::open(&path, choice).map_err(Error::with_causes)
    }
}

/// Treats `model.from` as a path. For callers of [`crate::JobFile::check`] that do not look up
/// jobs by name.
///
/// # Errors
/// Never fails; a missing file is reported when it is opened.
pub fn model_at_path(_name: &str, path: &Path) -> Result<ModelLocation, String> {
    Ok(ModelLocation {
        path: path.to_owned(),
        is_running: false,
    })
}

/// The inherited `data` keys, which define preprocessing and the validation split. The shape and
/// classes come from the new data.
const INHERITED_DATA_KEYS: [&str; 13] = [
    keys::data::FORMAT.path(),
    keys::data::VOCABULARY.path(),
    keys::data::COLUMNS.path(),
    keys::data::MISSING.path(),
    keys::data::TYPES.path(),
    keys::data::KEEP.path(),
    keys::data::UNLABELLED.path(),
    keys::data::GAPS.path(),
    keys::data::LINEAR_PATH.path(),
    keys::data::STANDARDIZE.path(),
    keys::data::PARSER_VERSION.path(),
    keys::data::SCALE.path(),
    keys::data::HOLDOUT.path(),
];

/// Adds the inherited settings to `overrides`, and returns the saved model's card. `source` is the
/// local path of the job's data.
pub(crate) fn inherit(
    draft: &JobDraft,
    base_dir: &Path,
    source: &Path,
    locate: impl FnOnce(&str, &Path) -> Result<ModelLocation, String>,
    overrides: &mut Vec<Override>,
) -> Result<Option<ModelCard>, Error> {
    let Some(from) = draft.text(keys::model::FROM) else {
        return Ok(None);
    };
    let invalid =
        |reason: String| Error(format!("{}: {reason}", draft.location(keys::model::FROM)));
    if from == draft.name() {
        return Err(invalid(format!(
            "job {from:?} cannot start from itself; give this one another name"
        )));
    }
    let location = locate(from, &resolve_path(base_dir, from)).map_err(invalid)?;
    if location.is_running {
        return Err(invalid(format!(
            "job {from} is still running, so its checkpoints may be deleted; start from a \
             file written by `muster export {from} FILE`"
        )));
    }
    let saved = location
        .open(ParameterChoice::Best)
        .map_err(|error| invalid(error.to_string()))?;
    if !saved.position_files.is_empty() {
        return Err(invalid(format!(
            "{from:?} is sharded across a replica group; start from a file written by `muster \
             export {from} FILE`"
        )));
    }
    overrides.push(Override::inherited(
        keys::model::FROM,
        &location.path.display().to_string(),
    ));
    overrides.push(Override::inherited(
        keys::built_in::MODEL_DIGEST,
        &saved.digest(),
    ));
    let Some(card) = saved.card else {
        return Ok(None);
    };
    if let Some(family) = draft
        .text(keys::model::FAMILY)
        .filter(|family| *family != card.family)
    {
        return Err(invalid(format!(
            "{from:?} belongs to the model family {:?}, but model.family is {family:?}; \
             change one of the two keys",
            card.family
        )));
    }
    // A different number of heads would not show up as a tensor shape mismatch.
    if let Some((heads, saved)) = draft
        .value(gpt::HEADS)
        .zip(card.settings.get(gpt::HEADS.path()))
        && heads.describe() != *saved
    {
        return Err(invalid(format!(
            "{from:?} has model.heads = {saved}; remove that key from the job"
        )));
    }
    let objective =
        Objective::from_table(&card.table()).map_err(|error| invalid(error.to_string()))?;
    inherit_settings(draft, source, &card, objective, overrides);
    Ok(Some(card))
}

/// Adds the model and data settings of `card` that the job does not set itself to `overrides`.
fn inherit_settings(
    draft: &JobDraft,
    source: &Path,
    card: &ModelCard,
    saved_objective: Objective,
    overrides: &mut Vec<Override>,
) {
    let options = FAMILIES
        .iter()
        .filter(|family| family.name() == card.family)
        .flat_map(|family| family.options());
    let mut paths: Vec<&str> = options
        .map(|key| key.path)
        .chain([keys::model::FAMILY.path()])
        .chain(INHERITED_DATA_KEYS)
        .collect();
    let keeps_objective = keeps_objective(draft, saved_objective);
    if keeps_objective {
        // A classifier's card may not record its objective.
        if draft.value(keys::data::OBJECTIVE).is_none() {
            overrides.push(Override::inherited(
                keys::data::OBJECTIVE,
                saved_objective.name(),
            ));
        }
        if draft.value(keys::data::WINDOW) != Some(&Value::Integer(0)) {
            paths.extend(
                [keys::data::WINDOW, keys::data::HORIZON, keys::data::SEASON].map(TypedKey::path),
            );
        }
    }
    let selects_label = draft
        .value(keys::data::LABEL)
        .or(draft.value(keys::data::TARGETS))
        .is_some();
    // A label that unsupervised learning left out is still the label.
    if !selects_label && has_label(draft, source, card) {
        paths.push(keys::data::LABEL.path());
        paths.extend(keeps_objective.then_some(keys::data::TARGETS.path()));
    }
    crate::images::adjust_inherited_keys(source, card, &mut paths);
    let unset = paths.into_iter().filter(|key| draft.value(key).is_none());
    overrides
        .extend(unset.filter_map(|key| Some(Override::inherited(key, card.settings.get(key)?))));
}

/// Whether the job's own keys are compatible with the saved model's objective.
fn keeps_objective(draft: &JobDraft, saved: Objective) -> bool {
    // A pretrained model is fine-tuned on the labels that the job names, if its family can use them.
    let candidates = objective::Candidates::of(draft).into_vec();
    let adds_labels = saved == Objective::Unsupervised
        && candidates.len() > 1
        && draft.value(keys::data::LABEL).is_some();
    candidates.contains(&saved) && !adds_labels
}

/// Whether the job's table has the saved model's columns, including its label column.
fn has_label(draft: &JobDraft, source: &Path, card: &ModelCard) -> bool {
    let Some(mut inputs) = card.inputs.clone() else {
        return false;
    };
    inputs.requested_encoding = draft.text(keys::data::ENCODING).map(str::to_owned);
    InferenceRows::open(source, &inputs, &[]).is_ok_and(|rows| rows.has_label_columns())
}
