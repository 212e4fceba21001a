//! Implements [`SampleReader`] for tables.

use super::InferenceRows;
use crate::error::DataError;
use crate::forecast::Reference;
use crate::formats::csv::inspect::label::find_column;
use crate::objective::Objective;
use crate::reader::{Input, Row, SampleReader};

impl SampleReader for InferenceRows<'_> {
    fn read(&mut self, features: &mut Vec<f32>) -> Result<Option<Row>, DataError> {
        InferenceRows::read(self, features)
    }

    fn read_label(&self, labels: &mut Vec<u32>) -> Result<bool, DataError> {
        let label = match self.preprocessing.objective {
            Objective::Classification => self.label()?.map(|class| vec![class]),
            Objective::Regression => self
                .targets()?
                .map(|values| Reference::labels(&self.references, &values)),
            Objective::Unsupervised => Some(Vec::new()),
        };
        labels.extend(label.iter().flatten());
        Ok(label.is_some())
    }

    fn references(&self) -> &[Reference] {
        &self.references
    }

    fn expect_labels(&self) -> Result<(), DataError> {
        InferenceRows::expect_labels(self)
    }

    fn warnings(&self) -> Vec<String> {
        self.notices().collect()
    }

    fn find_column(&self, name: &str) -> Result<usize, DataError> {
        let names = self.positions.names.as_deref();
        let width = self.positions.width;
        find_column(names, width, "the command", name)
            .map_err(|problem| DataError::unsuitable(self.path, problem))
    }

    fn field(&self, column: usize) -> &str {
        if column < self.record.len() {
            self.record.field(column)
        } else {
            ""
        }
    }

    fn inputs(&self) -> Vec<Input> {
        let mut features = 0..;
        let columns = self.preprocessing.columns.iter();
        let inputs = columns.map(|column| Input {
            name: match column.name.as_str() {
                "" => (column.index + 1).to_string(),
                name => name.to_owned(),
            },
            features: (features.by_ref().take(column.num_features())).collect(),
            is_categorical: !column.categories.is_empty(),
        });
        inputs.collect()
    }

    fn feature_names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (input, column) in self.inputs().into_iter().zip(&self.preprocessing.columns) {
            if input.is_categorical && !column.is_embedded {
                let categories = column.categories.iter();
                names.extend(categories.map(|category| format!("{}={category}", input.name)));
            } else {
                names.push(input.name);
            }
        }
        names
    }

    fn feature_units(&self) -> Vec<(f64, f64)> {
        let preprocessing = self.preprocessing;
        let scales = preprocessing.columns.iter().flat_map(|column| {
            let scale = match column.categories.len() {
                0 => preprocessing.scale,
                _ => 1.0,
            };
            std::iter::repeat_n(scale, column.num_features())
        });
        let features = scales.zip(preprocessing.offsets()).enumerate();
        let units =
            features.map(
                |(index, (scale, offset))| match preprocessing.deviations.get(index) {
                    Some(deviation) => (deviation * scale, preprocessing.means[index] * scale),
                    None => (scale, offset * scale),
                },
            );
        units.collect()
    }
}
