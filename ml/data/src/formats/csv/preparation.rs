//! How the rows of a table became the inputs of a model. The model carries it, so that other rows become the same.

use std::collections::HashSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::cell::{folded, number};
use super::options::Fill;
use super::reading::{MAX_READING, Reading};
use crate::error::{DataError, listed, quoted};
use crate::findings::{Found, Role};

/// Of a table with more features none is kept: the head of a model's file is limited.
pub const MAX_PREPARED: usize = 1 << 18;

/// From fields to features: `(number / scale - mean) / deviation`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Preparation {
    /// The columns with features, in the order of these.
    pub columns: Vec<Field>,
    /// The column with the classes.
    pub label: Field,
    /// How many columns the table had, used or not.
    pub width: usize,
    /// Numbers are divided by it.
    pub scale: f64,
    /// What takes the place of a missing value.
    pub missing: Option<Fill>,
    /// By feature; empty where none was needed.
    pub means: Vec<f64>,
    /// By feature; empty where features are not standardized, and no mean is subtracted either.
    pub deviations: Vec<f64>,
}

/// A column of the table that a model learnt from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// Its name in the header; empty without one.
    pub name: String,
    /// Its place, from 0.
    pub place: usize,
    /// Each text is a feature that is 0 or 1; without any the column is a number.
    pub texts: Vec<String>,
}

impl Field {
    pub(super) fn words(&self) -> String {
        match self.name.as_str() {
            "" => format!("column {}", self.place.saturating_add(1)),
            name => quoted(name),
        }
    }
}

impl Preparation {
    /// How many values a row becomes.
    #[must_use]
    pub fn num_features(&self) -> usize {
        self.columns
            .iter()
            .map(|column| column.texts.len().max(1))
            .sum()
    }

    /// Whether its parts fit each other: it comes from a file.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        [0, self.num_features()].contains(&self.means.len())
            && [0, self.means.len()].contains(&self.deviations.len())
            && self.label.place < self.width
            && self
                .columns
                .iter()
                .all(|column| column.place < self.width && column.place != self.label.place)
    }

    /// Whether each column can be found by its name.
    pub(super) fn has_names(&self) -> bool {
        let mut seen = HashSet::new();
        self.columns
            .iter()
            .all(|column| !column.name.is_empty() && seen.insert(&column.name))
    }

    /// Has the table at `path` read as a saved model with these classes knows it: with its order of texts and classes,
    /// and its means and deviations.
    ///
    /// # Errors
    /// Where a feature would come to the place of another one.
    pub fn pass_on(
        &self,
        classes: &[String],
        path: &Path,
        found: &mut Found,
    ) -> Result<(), DataError> {
        let unfit = |fault| DataError::unfit(path, fault);
        let mut reading: Reading = crate::reading::of_text(&found.reading).map_err(unfit)?;
        let columns = found.columns.iter().enumerate();
        let used: Vec<_> = columns
            .filter(|(_, one)| matches!(one.role, Role::Number | Role::Text))
            .collect();
        if used.len() != self.columns.len() {
            // Pictures may have another size. Whether the model takes them is for it to say.
            return Ok(());
        }
        let names: HashSet<String> = self.columns.iter().map(|own| folded(&own.name)).collect();
        for ((place, column), own) in used.into_iter().zip(&self.columns) {
            let (name, shown) = (folded(&column.name), quoted(&column.name));
            let is_named = column.name != (place + 1).to_string();
            if is_named && !own.name.is_empty() && name != folded(&own.name) {
                let other = format!(
                    "{shown} stands where the model of model.from has {}",
                    own.words()
                );
                if names.contains(&name) {
                    return Err(unfit(format!("{other}; put the columns in its order")));
                }
                found.warnings.push(format!(
                    "{other}: these are taken for other features, and prepared anew"
                ));
                return Ok(());
            }
            if column.role == Role::Number
                && !own.texts.is_empty()
                && !own.texts.iter().any(|text| number(text, false).is_some())
            {
                return Err(unfit(format!(
                    "{shown} has numbers, and the model of model.from knows it as {}; write it so",
                    listed(&own.texts)
                )));
            }
            let texts = reading.texts.remove(&place).unwrap_or_default();
            if let Some(new) = texts.iter().find(|text| !own.texts.contains(text)) {
                return Err(unfit(format!(
                    "{shown} has {}, for which the model of model.from has no input; leave such rows out",
                    quoted(new)
                )));
            }
            if !own.texts.is_empty() {
                reading.texts.insert(place, own.texts.clone());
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
                    "a job cannot carry as many means and deviations as model.from has; \
                         those of this file are used"
                        .to_owned(),
                );
            }
        }
        (found.reading, found.num_features) =
            (crate::reading::to_text(&reading), self.num_features());
        Ok(())
    }
}
