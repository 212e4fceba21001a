//! A job's dataset, which turns samples into batches for the model.
//!
//! See [`muster_data`] for file formats and [`crate::permutation`] for the sample order.

use std::ops::Range;
use std::path::Path;

use muster_data::table::TableStats;
use muster_data::{Objective, Samples};

use crate::learner::{Batch, Inputs};

pub use muster_data::formats::csv::{
    IdFeature, MAX_ONE_HOT_CATEGORIES, Preprocessing, id_features,
};
pub use muster_data::spec::{hint_values, is_tokens, section, validate_hints};
pub use muster_data::{DataError, DataSpec, quoted_list};

/// The samples of a job: table rows or token windows. Method names use "row" for both.
#[derive(Clone, Debug)]
pub struct Dataset {
    shape: Vec<usize>,
    is_tokens: bool,
    samples: Samples,
}

impl Dataset {
    /// Loads and validates a job's data file.
    ///
    /// # Errors
    /// Returns a [`DataError`] with the file and the position of any invalid row or token.
    pub fn load(spec: &DataSpec) -> Result<Self, DataError> {
        Ok(Self {
            shape: spec.shape.iter().map(|&size| size as usize).collect(),
            is_tokens: spec.format.is_tokens(),
            samples: Samples::open(spec)?,
        })
    }

    /// Returns the BLAKE3 hash of a file in hex, as recorded in the job specification.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn digest_file(path: &Path) -> Result<String, DataError> {
        muster_data::digest_file(path)
    }

    /// Verifies that a job's data file is unchanged since submission. [`Dataset::load`] does not
    /// read the file if its samples are already cached.
    ///
    /// # Errors
    /// Returns an error if the file has changed or cannot be read.
    pub fn check_file(spec: &DataSpec) -> Result<(), DataError> {
        muster_data::check_file(spec)
    }

    /// Returns a table's class names, and the means and standard deviations of its features.
    #[must_use]
    pub fn table_stats(&self) -> &TableStats {
        self.samples.table_stats()
    }

    /// Returns the class names, or their indices if they are unnamed. Empty unless the job
    /// classifies rows or images.
    #[must_use]
    pub fn classes(&self, spec: &DataSpec) -> Vec<String> {
        match &self.table_stats().classes[..] {
            [] if !self.is_tokens && spec.objective == Objective::Classification => (0..spec
                .num_classes)
                .map(|class| class.to_string())
                .collect(),
            names => names.to_vec(),
        }
    }

    /// Returns the underlying samples in the cache file.
    #[must_use]
    pub fn samples(&self) -> &Samples {
        &self.samples
    }

    /// The number of training samples.
    #[must_use]
    pub fn train_len(&self) -> u64 {
        self.samples.training().len() as u64
    }

    /// The number of validation samples.
    #[must_use]
    pub fn validation_len(&self) -> u64 {
        self.samples.validation().len() as u64
    }

    /// Returns a batch of the training samples `ids`, in that order.
    ///
    /// # Panics
    /// Panics if an id is not less than [`Dataset::train_len`].
    #[must_use]
    pub fn batch(&self, ids: &[u64]) -> Batch {
        self.rows(ids.iter().map(|&id| self.row(id)))
    }

    /// Returns the zero-based data file row of a training sample. These row numbers go into the
    /// running hash of the samples read ([`crate::trace`]).
    ///
    /// # Panics
    /// Panics if `id` is not less than [`Dataset::train_len`].
    #[must_use]
    pub fn row(&self, id: u64) -> u64 {
        self.samples.training()[id as usize]
    }

    /// Returns a batch with a range of the validation samples.
    ///
    /// # Panics
    /// Panics if the range extends past [`Dataset::validation_len`].
    #[must_use]
    pub fn validation_batch(&self, range: Range<u64>) -> Batch {
        let rows = &self.samples.validation()[range.start as usize..range.end as usize];
        self.rows(rows.iter().copied())
    }

    fn rows(&self, rows: impl Iterator<Item = u64>) -> Batch {
        let mut labels = Vec::new();
        let inputs = if self.is_tokens {
            let mut inputs = Vec::new();
            for window in rows {
                self.samples.read_window(window, &mut inputs, &mut labels);
            }
            Inputs::Tokens(inputs)
        } else {
            let mut inputs = Vec::new();
            for row in rows {
                self.samples.read_row(row, &mut inputs, &mut labels);
            }
            Inputs::Features(inputs)
        };
        Batch {
            shape: self.shape.clone(),
            inputs,
            labels,
        }
    }
}
