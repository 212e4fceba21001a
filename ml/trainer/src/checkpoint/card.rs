//! The model card: JSON metadata in a checkpoint or model file, with everything needed to use the
//! model. For compatibility, keys may be added but never changed or removed.

use std::collections::BTreeMap;
use std::path::Path;

use muster_cluster::job::{Affects, Table, source};
use muster_data::formats::csv::{self, MissingValues, Preprocessing};
use muster_data::formats::images::{ImagePreprocessing, ImageReader};
use muster_data::{DataError, Objective, SampleReader};
use serde::{Deserialize, Serialize};

use crate::best::Score;
use crate::data::Dataset;
use crate::flat_params::Layout;
use crate::keys;
use crate::recipe::Recipe;

/// A model's architecture, inputs and training results.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelCard {
    /// The card format version.
    pub version: u32,
    /// The name of the model family.
    pub family: String,
    /// The settings of the job that trained the model, including the family's options.
    pub settings: BTreeMap<String, String>,
    /// The shape of a sample.
    pub shape: Vec<usize>,
    /// The class names, in output order; empty unless the model classifies rows or images.
    pub classes: Vec<String>,
    /// The names of the regression targets, in output order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<String>,
    /// The vocabulary size of a token model.
    pub vocabulary: Option<u32>,
    /// The preprocessing that converts table rows to samples.
    pub inputs: Option<Preprocessing>,
    /// The preprocessing that converts image files to samples.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images: Option<ImagePreprocessing>,
    /// Parameter shapes by name, in Muster's conventions.
    pub parameters: BTreeMap<String, Vec<usize>>,
    /// Whether the file's tensors use PyTorch's names and shapes instead.
    pub pytorch: bool,
    /// The number of steps that the parameters were trained for.
    pub step: u64,
    /// The validation metrics of these parameters, if they were evaluated.
    pub metrics: Option<Score>,
    /// The best evaluation up to this step, if the job keeps its best parameters.
    pub best: Option<Score>,
}

impl ModelCard {
    /// The card's key in the safetensors metadata.
    pub(super) const KEY: &str = muster_training::checkpoint::raw::CARD_KEY;
    /// Version 2 adds regression, unsupervised models, time series and images. Versions 3 to 6 add
    /// the preprocessing of those parser versions. A model is written with the lowest version that
    /// describes it, so that earlier builds can read it.
    const VERSION: u32 = 6;

    /// Creates the card of a job before its first step. Returns `None` if the job has no
    /// `model.family`.
    pub(crate) fn new(recipe: &Recipe, dataset: &Dataset, layout: &Layout) -> Option<Self> {
        let table = &recipe.table;
        let data = &recipe.data;
        let vocabulary = data.format.is_tokens().then_some(data.num_classes);
        // Rows at inference time may have missing values even if the training data had none.
        let fill = table.get(keys::data::MISSING).and_then(|text| match text {
            "mean" => Some(MissingValues::Mean),
            "drop" => Some(MissingValues::Drop),
            number => number.parse().ok().map(MissingValues::Value),
        });
        let inputs = dataset.samples().preprocessing().cloned();
        let is_version_1 = data.objective == Objective::Classification
            && ["csv", "text", "tokens"].contains(&data.format.name);
        let images = ImagePreprocessing::from_parse_settings(&data.parse_settings);
        let is_version_3 = inputs
            .as_ref()
            .is_some_and(Preprocessing::needs_parser_version_3)
            || images.is_some_and(|images| images.range.is_some());
        Some(Self {
            version: match inputs.as_ref().and_then(|inputs| inputs.layout.as_ref()) {
                _ if inputs.iter().any(Preprocessing::has_embeddings) => 6,
                Some(layout) if layout.distinguishes_repeated_names => 5,
                Some(_) => 4,
                None if is_version_3 => 3,
                None if is_version_1 => 1,
                None => 2,
            },
            family: table.get(keys::model::FAMILY)?.to_owned(),
            // A saved model is the same wherever its job and its inputs came from.
            settings: table
                .iter()
                .filter(|(key, _)| !key.starts_with("input.") && !key.starts_with(source::PREFIX))
                .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
                .collect(),
            shape: data.shape.iter().map(|size| *size as usize).collect(),
            classes: dataset.classes(data),
            targets: dataset.table_stats().targets.clone(),
            vocabulary,
            inputs: inputs.map(|inputs| Preprocessing {
                missing: inputs.missing.or(fill),
                ..inputs
            }),
            images,
            parameters: layout
                .entries()
                .iter()
                .map(|entry| (entry.name.clone(), entry.shape.clone()))
                .collect(),
            pytorch: false,
            step: 0,
            metrics: None,
            best: None,
        })
    }

    /// Returns the settings as a [`Table`], the type that holds a job's resolved settings.
    #[must_use]
    pub fn table(&self) -> Table {
        let mut table = Table::default();
        for (key, text) in &self.settings {
            table.set(key, text, Affects::Nothing);
        }
        table
    }

    /// Opens new data as inputs to this model. Returns `None` if the model reads tokens, or has too
    /// many features to store its preprocessing.
    ///
    /// # Errors
    /// Returns an error if the data cannot be read or does not match the model.
    pub fn open_samples<'a>(
        &'a self,
        path: &'a Path,
    ) -> Result<Option<Box<dyn SampleReader + 'a>>, DataError> {
        if let Some(images) = self.images {
            return Ok(Some(Box::new(ImageReader::open(
                path,
                images,
                &self.classes,
            )?)));
        }
        let Some(inputs) = &self.inputs else {
            return Ok(None);
        };
        csv::open_samples(path, inputs, &self.classes).map(Some)
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("numbers and strings always serialize to JSON")
    }

    pub(super) fn from_json(text: &str) -> Result<Self, String> {
        let corrupt = |reason: &dyn std::fmt::Display| {
            format!("the model card is corrupt ({reason}); copy or export the model again")
        };
        let json: serde_json::Value =
            serde_json::from_str(text).map_err(|error| corrupt(&error))?;
        if let Some(version) = json["version"]
            .as_u64()
            .filter(|version| *version > Self::VERSION.into())
        {
            return Err(format!(
                "the model card has version {version}, expected {}; upgrade muster",
                Self::VERSION
            ));
        }
        let card: Self = serde_json::from_value(json).map_err(|error| corrupt(&error))?;
        let fits = |images: ImagePreprocessing| images.is_valid() && card.shape == images.shape;
        if card.inputs.as_ref().is_none_or(Preprocessing::is_valid) && card.images.is_none_or(fits)
        {
            Ok(card)
        } else {
            Err(corrupt(&"its inputs are inconsistent"))
        }
    }
}
