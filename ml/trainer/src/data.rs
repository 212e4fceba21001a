//! The samples of a job as batches for a model.
//!
//! Not here: how files are read ([`muster_data`]), and in which order ([`crate::permutation`]).

use std::ops::Range;
use std::path::Path;

use muster_data::Samples;
use muster_data::table::Facts;

use crate::learner::{Batch, Inputs};

pub use muster_data::spec::{is_tokens, judge, section, wants};
pub use muster_data::{DataError, DataSpec, listed};

/// The samples of a job: rows of a table, or windows of tokens. The methods count both as rows.
#[derive(Clone, Debug)]
pub struct Dataset {
    shape: Vec<usize>,
    is_tokens: bool,
    samples: Samples,
}

impl Dataset {
    /// Reads and checks the data file of a job.
    ///
    /// # Errors
    /// [`DataError`], with the file, and the place of a row or token at fault.
    pub fn load(spec: &DataSpec) -> Result<Self, DataError> {
        Ok(Self {
            shape: spec.shape.iter().map(|&size| size as usize).collect(),
            is_tokens: spec.format.is_tokens(),
            samples: Samples::open(spec)?,
        })
    }

    /// BLAKE3 of a file's bytes, in hex: the digest in a job's specification.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn digest_file(path: &Path) -> Result<String, DataError> {
        muster_data::digest_file(path)
    }

    /// Reads a job's data file to see that it is the one that was submitted. [`Dataset::load`] does not read
    /// the file where its samples are in the cache already.
    ///
    /// # Errors
    /// When the file is another one, or cannot be read.
    pub fn check_file(spec: &DataSpec) -> Result<(), DataError> {
        muster_data::check_file(spec)
    }

    /// The names of a table's classes, and the means and deviations of its features.
    #[must_use]
    pub fn facts(&self) -> &Facts {
        self.samples.facts()
    }

    /// The names of the classes, or their numbers; none of tokens.
    #[must_use]
    pub fn classes(&self, spec: &DataSpec) -> Vec<String> {
        match &self.facts().classes[..] {
            [] if !self.is_tokens => (0..spec.num_classes)
                .map(|class| class.to_string())
                .collect(),
            names => names.to_vec(),
        }
    }

    /// The samples in the cache's file.
    #[must_use]
    pub fn samples(&self) -> &Samples {
        &self.samples
    }

    /// The number of samples to train on.
    #[must_use]
    pub fn train_len(&self) -> u64 {
        self.samples.training().len() as u64
    }

    /// The number of samples held out.
    #[must_use]
    pub fn heldout_len(&self) -> u64 {
        self.samples.held_out().len() as u64
    }

    /// The training samples with the numbers `ids`, in that order.
    ///
    /// # Panics
    /// When a number is not below [`Dataset::train_len`].
    #[must_use]
    pub fn batch(&self, ids: &[u64]) -> Batch {
        self.rows(ids.iter().map(|&id| self.row(id)))
    }

    /// The row of the data file, from 0, that a training sample is; the trace is made of these numbers.
    ///
    /// # Panics
    /// When `id` is not below [`Dataset::train_len`].
    #[must_use]
    pub fn row(&self, id: u64) -> u64 {
        self.samples.training()[id as usize]
    }

    /// A range of the samples held out.
    ///
    /// # Panics
    /// When the range ends beyond [`Dataset::heldout_len`].
    #[must_use]
    pub fn heldout_batch(&self, range: Range<u64>) -> Batch {
        let rows = &self.samples.held_out()[range.start as usize..range.end as usize];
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
