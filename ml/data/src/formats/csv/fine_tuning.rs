//! Adapts a table's parse settings to the saved model that a job starts from (`model.from`).

use std::collections::HashSet;
use std::path::Path;

use super::cell::{fold_case, parse_number};
use super::names::NameIndex;
use super::settings::{MAX_SETTINGS_BYTES, ParseSettings};
use crate::error::{DataError, quoted, quoted_list};
use crate::findings::{Inspection, Role};
use crate::preprocessing::Preprocessing;

impl Preprocessing {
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
            let name = fold_case(&column.name);
            let quoted_name = quoted(&column.name);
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
            if saved.is_embedded && column.role == Role::Text {
                // The model matches the ids by name, so the table may have any of them.
                if let Some(categories) = settings.categories.remove(&position) {
                    settings.num_ids.insert(position, categories.len() as u32);
                }
                continue;
            }
            if saved.is_embedded {
                return Err(to_error(format!(
                    "{quoted_name} is read as numbers, but is a category of the model in \
                     model.from; declare it in data.types"
                )));
            }
            if settings.num_ids.contains_key(&position) {
                return Err(to_error(format!(
                    "{quoted_name} has enough values to need an embedding, but the model in \
                     model.from has none for it; remove model.from, or the rows with new values"
                )));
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
            let known = NameIndex::for_field(&saved.categories, saved);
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
        self.copy_scaling(&mut settings, inspection);
        let window = settings.series.map_or(1, |series| series.window as usize);
        inspection.parse_settings = crate::settings::serialize(&settings);
        inspection.num_features = self.num_features() * window;
        Ok(())
    }

    /// Copies the model's means, standard deviations, scales and target offsets into `settings`.
    fn copy_scaling(&self, settings: &mut ParseSettings, inspection: &mut Inspection) {
        if settings.standardize && !self.deviations.is_empty() {
            settings.statistics = Some((self.means.clone(), self.deviations.clone()));
            if crate::settings::serialize(settings).len() > MAX_SETTINGS_BYTES {
                settings.statistics = None;
                inspection.warnings.push(
                    "model.from has too many means and standard deviations to store in a \
                     job; computing them from this file instead"
                        .to_owned(),
                );
            }
        }
        if let Some((forecast, saved)) = settings.forecast.as_mut().zip(self.forecast.as_ref())
            && settings.statistics.is_some()
        {
            forecast.change_scales.clone_from(&saved.change_scales);
        }
        // The model's outputs correct its own linear paths.
        let targets = settings
            .targets
            .iter()
            .map(|index| &inspection.columns[*index].name);
        if let Some((forecast, saved)) = settings.forecast.as_mut().zip(self.forecast.as_ref())
            && settings.fits_linear_paths
            && !saved.linear_paths.is_empty()
            && settings.series == self.series
            && targets.eq(self.targets.iter().map(|target| &target.name))
        {
            forecast.linear_paths.clone_from(&saved.linear_paths);
            settings.fits_linear_paths = false;
        }
        for (index, saved) in settings.targets.iter().zip(&self.targets) {
            if settings.series.is_none() && inspection.columns[*index].name == saved.name {
                settings.target_offsets.remove(index);
                settings
                    .target_offsets
                    .extend(saved.offset.map(|offset| (*index, offset)));
            }
        }
    }
}
