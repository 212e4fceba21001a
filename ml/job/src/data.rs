//! Completes a job's data settings. The data file is read once, and the values detected in it are
//! added to the draft (the parsed but not yet validated job file).

use std::path::{Path, PathBuf};

use muster_cluster::job::draft::{Value, resolve_path};
use muster_cluster::job::{JobDraft, Override};
use muster_data::formats::images::rules_for;
use muster_data::inspection::{Inspection, format_of, inspect_file};
use muster_data::spec::has_hints;
use muster_data::{DataHints, Objective};
use muster_inference::ModelCard;
use muster_models::families::cnn;
use muster_models::{Family, InputKind};
use muster_trainer::{keys, warning};

use crate::error::Error;
use crate::images;
use crate::inputs::local_data;
use crate::objective;
use crate::shape::image_shape;

/// The result of inspecting a job's data file.
#[derive(Debug)]
pub(crate) struct DataInfo {
    /// BLAKE3 of the file, in hex.
    pub(crate) digest: String,
    /// The values to add to the draft. `Override::inferred` marks each one as inferred rather than
    /// set by the user.
    pub(crate) overrides: Vec<Override>,
    /// Notices for the user, one line each.
    pub(crate) notices: Vec<String>,
}

/// Returns placeholders for the values that come from the data file, so that all other keys can be
/// checked before that file is read.
pub(crate) fn placeholders(draft: &JobDraft, hints: &DataHints) -> Vec<Override> {
    let mut placeholders = Vec::new();
    if hints.format.is_tokens() {
        return placeholders;
    }
    if hints.num_features.is_none() {
        // Use the smallest image size that can be halved once per convolution.
        let side = match draft.value(cnn::CHANNELS) {
            Some(Value::Integers(channels)) => 1 << channels.len().min(12),
            _ => 4,
        };
        let shape = if input_kind(draft) == InputKind::Images || hints.format.is_images() {
            &format!("[1, {side}, {side}]")
        } else {
            "[1]"
        };
        placeholders.push(Override::inferred(keys::data::SHAPE, shape));
    }
    let objective = objective::Candidates::of(draft).placeholder();
    if draft.value(keys::data::OBJECTIVE).is_none() {
        placeholders.push(objective::setting(objective));
    }
    if objective == Objective::Classification && hints.num_classes.is_none() {
        placeholders.push(Override::inferred(keys::data::NUM_CLASSES, "2"));
    }
    placeholders
}

/// Returns the kind of input that the job's model takes. An unknown family is reported elsewhere.
fn input_kind(draft: &JobDraft) -> InputKind {
    objective::family(draft).map_or(InputKind::Rows, Family::takes)
}

/// Returns the local path of the job's data, after downloading a URL. The path is empty if the job
/// has no `data.source`, which is reported later.
pub(crate) fn local_source(draft: &JobDraft, base_dir: &Path) -> Result<PathBuf, Error> {
    let Some(source) = draft
        .text(keys::data::SOURCE)
        .filter(|text| !text.is_empty())
    else {
        return Ok(PathBuf::new());
    };
    local_data(&resolve_path(base_dir, source))
        .map_err(|error| Error(format!("{}: {error}", draft.location(keys::data::SOURCE))))
}

/// Detects the data format for a language model or a folder, if the job specifies none.
pub(crate) fn format(draft: &JobDraft, source: &Path) -> Option<Override> {
    if draft.value(keys::data::FORMAT).is_none() && images::is_image_folder(source) {
        let is_tokens = input_kind(draft) == InputKind::Tokens;
        let name = if is_tokens { "text" } else { "images" };
        return Some(Override::inferred(keys::data::FORMAT, name));
    }
    let should_detect =
        input_kind(draft) == InputKind::Tokens && draft.value(keys::data::FORMAT).is_none();
    draft.text(keys::data::SOURCE).filter(|_| should_detect)?;
    // An unreadable file is reported later.
    let format = format_of(source, draft.text(keys::data::ENCODING));
    let name = format.map_or("text", |format| format.name);
    (name != "csv").then(|| Override::inferred(keys::data::FORMAT, name))
}

/// Reads a job's data file and detects its contents.
pub(crate) fn inspect(
    source: &Path,
    draft: &JobDraft,
    hints: &DataHints,
    saved: Option<&ModelCard>,
) -> Result<DataInfo, Error> {
    let location = draft.location(keys::data::SOURCE);
    let file_error = |error: muster_data::DataError| {
        let reason = muster_cluster::error_chain(&error);
        Error(format!("{location}: {reason}"))
    };
    images::check_source(source, hints).map_err(file_error)?;
    let digest = muster_data::digest_data(source, rules_for(hints)).map_err(file_error)?;
    // An error in the data is reported with a line of the data file, not of the job file.
    let family = objective::family(draft);
    let with_detection = |hints| DataHints {
        detects_series: saved.is_none() && family.is_some_and(Family::is_recurrent),
        prefers_regression: family.is_some_and(Family::scales_inputs_by_default),
        ..hints
    };
    let inferred = objective::infer(source, &digest, draft, &with_detection(hints.clone()))?;
    let mut draft = draft.clone();
    draft.merge(muster_models::schema(), &inferred.overrides)?;
    let hints = &with_detection(muster_data::spec::hints(&draft)?);
    let mut inspection = match inferred.inspection {
        Some(inspection) => inspection.into_usable(source)?,
        None => inspect_file(source, &digest, hints)?,
    };
    if let Some(ModelCard {
        inputs: Some(inputs),
        classes,
        ..
    }) = saved
        && !hints.format.is_images()
    {
        inputs.align_with_model(classes, source, &mut inspection)?;
    }
    let name = source.file_name().unwrap_or_default().to_string_lossy();
    let mut notices = vec![format!("{}: {}", name.escape_debug(), inspection.summary)];
    notices.extend(inspection.label_guess.iter().map(|guess| {
        warning!(
            Unknowable,
            "{guess}; set data.label to confirm or change it"
        )
    }));
    notices.extend(
        inspection
            .warnings
            .iter()
            .map(|warning| warning!(Unknowable, "{warning}")),
    );
    notices.extend(inferred.notices);
    let mut settings = inferred.overrides;
    if let (Some(series), None) = (inspection.series, hints.window) {
        settings.push(Override::inferred(
            keys::data::WINDOW,
            &series.window.to_string(),
        ));
        notices.push(format!(
            "reading the table as a time series with data.window = {}; set another length, or 0 \
             if the rows are independent",
            series.window
        ));
    }
    settings.extend(overrides(
        &draft,
        hints,
        &inspection,
        inferred.image_shape,
        saved,
    )?);
    Ok(DataInfo {
        digest,
        overrides: settings,
        notices,
    })
}

fn overrides(
    draft: &JobDraft,
    hints: &DataHints,
    inspection: &Inspection,
    image_shape: Option<[usize; 3]>,
    saved: Option<&ModelCard>,
) -> Result<Vec<Override>, Error> {
    let mut overrides = Vec::new();
    if !hints.format.is_tokens() {
        if hints.format.is_images() {
            overrides.extend(images::shape(draft, inspection)?);
        } else if hints.num_features.is_none() {
            let shape = match (inspection.series, image_shape) {
                (Some(series), _) => {
                    let window = series.window as usize;
                    vec![window, inspection.num_features / window]
                }
                (None, Some(shape)) => shape.to_vec(),
                (None, None) => shape(draft, inspection.num_features, saved)?,
            };
            overrides.push(Override::inferred(keys::data::SHAPE, &format!("{shape:?}")));
        }
        overrides.extend(num_outputs(draft, hints, inspection.num_classes)?);
    }
    // `data.reading` records how the file is parsed. If the job has hints (keys that guide the
    // inspection) or already has this key, set the key even if its value is empty. A resubmitted
    // job's file may have changed format.
    let has_parse_settings = draft.value(keys::data::READING).is_some();
    if !inspection.parse_settings.is_empty() || has_hints(draft) || has_parse_settings {
        overrides.push(Override::inferred(
            keys::data::READING,
            &inspection.parse_settings,
        ));
    }
    Ok(overrides)
}

/// Returns the number of classes or targets for a job that does not specify it.
fn num_outputs(draft: &JobDraft, hints: &DataHints, count: u32) -> Result<Option<Override>, Error> {
    let key = match hints.objectives.first().copied().unwrap_or_default() {
        Objective::Classification => keys::data::NUM_CLASSES.path(),
        Objective::Regression => keys::data::NUM_TARGETS.path(),
        Objective::Unsupervised => return Ok(None),
    };
    match draft.value(key) {
        None => Ok(Some(Override::inferred(key, &count.to_string()))),
        Some(value)
            if key == keys::data::NUM_TARGETS.path() && *value != Value::Integer(count.into()) =>
        {
            Err(Error(format!(
                "{}: data.num_targets is {}, but the job selects {count}; list the target columns \
                 in data.targets, and remove data.num_targets",
                draft.location(key),
                value.describe()
            )))
        }
        Some(_) => Ok(None),
    }
}

/// Infers the sample shape for a job that does not specify it.
fn shape(
    draft: &JobDraft,
    num_features: usize,
    saved: Option<&ModelCard>,
) -> Result<Vec<usize>, Error> {
    let matches_model = |card: &&ModelCard| {
        card.inputs
            .as_ref()
            .is_some_and(|inputs| inputs.series.is_none() && inputs.num_features() == num_features)
    };
    match (saved.filter(matches_model), input_kind(draft)) {
        (Some(card), _) => Ok(card.shape.clone()),
        (None, InputKind::Images) => image_shape(num_features).map(Vec::from).ok_or_else(|| {
            let location = draft.location(keys::data::SHAPE);
            let missing = draft.missing(keys::data::SHAPE.path(), "shape = [1, 8, 16]");
            Error(format!(
                "{location}: {num_features} features do not form a square image, and {missing}"
            ))
        }),
        (None, _) => Ok(vec![num_features]),
    }
}
