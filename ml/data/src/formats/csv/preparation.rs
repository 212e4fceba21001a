//! The preprocessing that turns table rows into model inputs. A model stores it so that new rows
//! are processed identically.

use std::collections::HashSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::cell::{folded, number};
use super::options::Fill;
use super::reading::{MAX_READING, Reading};
use crate::error::{DataError, quoted, quoted_list};
use crate::findings::{Found, Role};

/// The maximum feature count for which preprocessing is stored, because a model file's header has
/// limited size.
pub const MAX_PREPARED: usize = 1 << 18;

/// The conversion of fields to features: `(number / scale - mean) / deviation`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Preparation {
    /// The feature columns, in feature order.
    pub columns: Vec<Field>,
    /// The label column.
    pub label: Field,
    /// The number of columns in the table, including unused ones.
    pub width: usize,
    /// The divisor applied to numbers.
    pub scale: f64,
    /// The handling of missing values.
    pub missing: Option<Fill>,
    /// The mean of each feature. Empty if no means were needed.
    pub means: Vec<f64>,
    /// The standard deviation of each feature. Empty if features are not standardized, in which
    /// case the mean is not subtracted either.
    pub deviations: Vec<f64>,
}

/// A column of the table that a model was trained on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// The name in the header. Empty if there is no header.
    pub name: String,
    /// The 0-based column index.
    pub place: usize,
    /// The categories, each of which is a one-hot feature. Empty for a numeric column.
    pub texts: Vec<String>,
}

impl Field {
    pub(super) fn display_name(&self) -> String {
        match self.name.as_str() {
            "" => format!("column {}", self.place.saturating_add(1)),
            name => quoted(name),
        }
    }
}

impl Preparation {
    /// Returns the number of features per row.
    #[must_use]
    pub fn num_features(&self) -> usize {
        self.columns
            .iter()
            .map(|column| column.texts.len().max(1))
            .sum()
    }

    /// Whether the fields are consistent. The value is loaded from a file, so this must be checked.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        [0, self.num_features()].contains(&self.means.len())
            && [0, self.means.len()].contains(&self.deviations.len())
            && self.label.place < self.width
            && self
                .columns
                .iter()
                .all(|column| column.place < self.width && column.place != self.label.place)
    }

    /// Whether every column has a unique name.
    pub(super) fn has_names(&self) -> bool {
        let mut seen = HashSet::new();
        self.columns
            .iter()
            .all(|column| !column.name.is_empty() && seen.insert(&column.name))
    }

    /// Updates `found` so that the table at `path` is read as the saved model expects: with the
    /// model's order of categories and `classes`, and its means and standard deviations.
    ///
    /// # Errors
    /// Returns an error if a feature would take the position of a different one.
    pub fn align_with_model(
        &self,
        classes: &[String],
        path: &Path,
        found: &mut Found,
    ) -> Result<(), DataError> {
        let to_error = |problem| DataError::unsuitable(path, problem);
        let mut reading: Reading = crate::reading::from_text(&found.reading).map_err(to_error)?;
        let columns = found.columns.iter().enumerate();
        let used: Vec<_> = columns
            .filter(|(_, one)| matches!(one.role, Role::Number | Role::Text))
            .collect();
        if used.len() != self.columns.len() {
            // Images may have a different size. The model decides whether it accepts them.
            return Ok(());
        }
        let names: HashSet<String> = self.columns.iter().map(|own| folded(&own.name)).collect();
        for ((position, column), own) in used.into_iter().zip(&self.columns) {
            let (name, shown) = (folded(&column.name), quoted(&column.name));
            let is_named = column.name != (position + 1).to_string();
            if is_named && !own.name.is_empty() && name != folded(&own.name) {
                let other = format!(
                    "{shown} is in the position where the model in model.from has {}",
                    own.display_name()
                );
                if names.contains(&name) {
                    return Err(to_error(format!(
                        "{other}; reorder the columns to match the model"
                    )));
                }
                found.warnings.push(format!(
                    "{other}, so the columns are treated as new features and preprocessed \
                     from scratch"
                ));
                return Ok(());
            }
            if column.role == Role::Number
                && !own.texts.is_empty()
                && !own.texts.iter().any(|text| number(text, false).is_some())
            {
                return Err(to_error(format!(
                    "{shown} contains numbers, but the model in model.from expects {}; use \
                     those values",
                    quoted_list(&own.texts)
                )));
            }
            let texts = reading.texts.remove(&position).unwrap_or_default();
            if let Some(new) = texts.iter().find(|text| !own.texts.contains(text)) {
                return Err(to_error(format!(
                    "{shown} contains {}, for which the model in model.from has no input; \
                     remove such rows",
                    quoted(new)
                )));
            }
            if !own.texts.is_empty() {
                reading.texts.insert(position, own.texts.clone());
                reading.width = Some(found.columns.len());
            }
        }
        if reading.classes.iter().collect::<HashSet<_>>() == classes.iter().collect() {
            reading.classes = classes.to_vec();
        }
        if reading.standardize && !self.deviations.is_empty() {
            reading.statistics = Some((self.means.clone(), self.deviations.clone()));
            if crate::reading::to_text(&reading).len() > MAX_READING {
                reading.statistics = None;
                found.warnings.push(
                    "model.from has too many means and standard deviations to store in a \
                     job; computing them from this file instead"
                        .to_owned(),
                );
            }
        }
        (found.reading, found.num_features) =
            (crate::reading::to_text(&reading), self.num_features());
        Ok(())
    }
}
