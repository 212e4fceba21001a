//! The preprocessing that turns table rows into model inputs. A model stores it so that new rows
//! are processed identically.

use std::collections::HashSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::cell::{fold_case, parse_number};
use super::names::NameIndex;
use super::options::MissingValues;
use super::settings::{MAX_SETTINGS_BYTES, ParseSettings};
use crate::error::{DataError, quoted, quoted_list};
use crate::findings::{Inspection, Role};
use crate::objective::Objective;
use crate::series::Series;

/// The maximum feature count for which preprocessing is stored, because a model file's header has
/// limited size.
pub const MAX_PREPROCESSED_FEATURES: usize = 1 << 18;

/// The conversion of fields to features: `(number / scale - mean) / deviation`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Preprocessing {
    /// The feature columns, in feature order.
    pub columns: Vec<Field>,
    /// The objective of the model.
    #[serde(default, skip_serializing_if = "is_classification")]
    pub objective: Objective,
    /// The class column, or the label column that unsupervised learning left out.
    pub label: Option<Field>,
    /// The regression targets, in output order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<Field>,
    /// The windows, if the rows form a time series.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub series: Option<Series>,
    /// The time column of a series.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Field>,
    /// The number of columns in the table, including unused ones.
    pub width: usize,
    /// The divisor applied to numbers.
    pub scale: f64,
    /// The handling of missing values.
    pub missing: Option<MissingValues>,
    /// The mean of each feature. Empty if no means were needed.
    pub means: Vec<f64>,
    /// The standard deviation of each feature. Empty if features are not standardized, in which
    /// case the mean is not subtracted either.
    pub deviations: Vec<f64>,
}

fn is_classification(objective: &Objective) -> bool {
    *objective == Objective::Classification
}

/// A column of the table that a model was trained on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Field {
    /// The name in the header. Empty if there is no header.
    pub name: String,
    /// The 0-based column index.
    #[serde(rename = "place")]
    pub index: usize,
    /// The categories, each of which is a one-hot feature. Empty for a numeric column.
    #[serde(rename = "texts")]
    pub categories: Vec<String>,
    /// A number that is subtracted from both the values and their mean before they are rounded to
    /// f32. It affects only the precision of the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<f64>,
}

impl Field {
    /// Returns the feature for a number, before standardization.
    pub(super) fn feature(&self, value: f64, scale: f64) -> f32 {
        ((value - self.offset.unwrap_or(0.0)) / scale) as f32
    }

    pub(super) fn display_name(&self) -> String {
        match self.name.as_str() {
            "" => format!("column {}", self.index.saturating_add(1)),
            name => quoted(name),
        }
    }
}

impl Preprocessing {
    /// Returns the number of features per row.
    #[must_use]
    pub fn num_features(&self) -> usize {
        self.columns
            .iter()
            .map(|column| column.categories.len().max(1))
            .sum()
    }

    /// Returns the label column or the target columns.
    pub(super) fn label_fields(&self) -> impl Iterator<Item = &Field> {
        self.label.iter().chain(&self.targets)
    }

    /// Returns the scaled offset of each feature.
    pub(super) fn offsets(&self) -> impl Iterator<Item = f64> {
        self.columns.iter().flat_map(|column| {
            let offset = column.offset.map_or(0.0, |offset| offset / self.scale);
            std::iter::repeat_n(offset, column.categories.len().max(1))
        })
    }

    /// Returns the means of the values that [`Field::feature`] produces.
    pub(super) fn centered_means(&self) -> Vec<f64> {
        let means = self.means.iter().zip(self.offsets());
        means.map(|(mean, offset)| mean - offset).collect()
    }

    /// Whether the struct's fields are consistent. It is loaded from a file, so it must be checked.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_feature = |label: &Field| {
            self.columns
                .iter()
                .any(|column| column.index == label.index)
        };
        let mut fields = self
            .columns
            .iter()
            .chain(self.label_fields())
            .chain(&self.time);
        let has_labels = match self.objective {
            Objective::Classification => self.label.is_some() && self.targets.is_empty(),
            Objective::Regression => self.label.is_none() && !self.targets.is_empty(),
            Objective::Unsupervised => self.targets.is_empty(),
        };
        [0, self.num_features()].contains(&self.means.len())
            && [0, self.means.len()].contains(&self.deviations.len())
            && has_labels
            && fields.all(|field| field.index < self.width)
            && self.series.is_none_or(Series::is_valid)
            && self
                .label_fields()
                .all(|label| is_feature(label) == self.series.is_some())
    }

    /// Whether every column has a unique name.
    pub(super) fn has_names(&self) -> bool {
        let mut seen = HashSet::new();
        self.columns
            .iter()
            .all(|column| !column.name.is_empty() && seen.insert(&column.name))
    }

    /// Updates `inspection` so that the table at `path` is read as the saved model expects: with
    /// the model's order of categories and `classes`, and its means and standard deviations.
    ///
    /// # Errors
    /// Returns an error if the table's columns conflict with the model's, for example if they are
    /// in a different order.
    pub fn align_with_model(
        &self,
        classes: &[String],
        path: &Path,
        inspection: &mut Inspection,
    ) -> Result<(), DataError> {
        let to_error = |problem| DataError::unsuitable(path, problem);
        let mut settings: ParseSettings =
            crate::settings::deserialize(&inspection.parse_settings).map_err(to_error)?;
        let columns = inspection.columns.iter().enumerate();
        let features: Vec<_> = columns
            .filter(|(_, column)| match column.role {
                Role::Number | Role::Text => true,
                Role::Label => settings.series.is_some(),
                Role::Unused => false,
            })
            .collect();
        if features.len() != self.columns.len() {
            // Images may have a different size. The model checks whether it supports that size.
            return Ok(());
        }
        let names: HashSet<String> = self
            .columns
            .iter()
            .map(|saved| fold_case(&saved.name))
            .collect();
        for ((position, column), saved) in features.into_iter().zip(&self.columns) {
            let (name, quoted_name) = (fold_case(&column.name), quoted(&column.name));
            let is_named = column.name != (position + 1).to_string();
            if is_named && !saved.name.is_empty() && name != fold_case(&saved.name) {
                let mismatch = format!(
                    "{quoted_name} is in the position where the model in model.from has {}",
                    saved.display_name()
                );
                if names.contains(&name) {
                    return Err(to_error(format!(
                        "{mismatch}; reorder the columns to match the model"
                    )));
                }
                inspection.warnings.push(format!(
                    "{mismatch}, so the columns are treated as new features and preprocessed \
                     from scratch"
                ));
                return Ok(());
            }
            if column.role == Role::Number
                && !saved.categories.is_empty()
                && !saved
                    .categories
                    .iter()
                    .any(|text| parse_number(text, false).is_some())
            {
                return Err(to_error(format!(
                    "{quoted_name} contains numbers, but the model in model.from expects {}; use \
                     those values",
                    quoted_list(&saved.categories)
                )));
            }
            let categories = settings.categories.remove(&position).unwrap_or_default();
            let known = NameIndex::new(&saved.categories);
            if let Some(unknown) = categories.iter().find(|text| known.find(text).is_none()) {
                return Err(to_error(format!(
                    "{quoted_name} contains {}, for which the model in model.from has no input; \
                     remove such rows",
                    quoted(unknown)
                )));
            }
            if !saved.categories.is_empty() {
                settings
                    .categories
                    .insert(position, saved.categories.clone());
                settings.width = Some(inspection.columns.len());
            }
        }
        if settings.classes.iter().collect::<HashSet<_>>() == classes.iter().collect() {
            settings.classes = classes.to_vec();
        }
        if settings.standardize && !self.deviations.is_empty() {
            settings.statistics = Some((self.means.clone(), self.deviations.clone()));
            if crate::settings::serialize(&settings).len() > MAX_SETTINGS_BYTES {
                settings.statistics = None;
                inspection.warnings.push(
                    "model.from has too many means and standard deviations to store in a \
                     job; computing them from this file instead"
                        .to_owned(),
                );
            }
        }
        let window = settings.series.map_or(1, |series| series.window as usize);
        inspection.parse_settings = crate::settings::serialize(&settings);
        inspection.num_features = self.num_features() * window;
        Ok(())
    }
}
