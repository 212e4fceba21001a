//! The objective of a job: the kind of target that its samples have.

use std::fmt;

use muster_cluster::job::{Table, TableError};
use serde::{Deserialize, Serialize};

use crate::keys;

/// The maximum number of regression targets per sample.
pub const MAX_TARGETS: u32 = 256;

/// The kind of target that a model learns to predict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Objective {
    /// One class per sample, or the next token.
    #[default]
    Classification,
    /// One or more numbers per sample.
    Regression,
    /// No target. The model learns the structure of its inputs.
    Unsupervised,
}

impl Objective {
    /// All objectives.
    pub const ALL: [Self; 3] = [Self::Classification, Self::Regression, Self::Unsupervised];

    /// Returns the name used in job files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Classification => "classification",
            Self::Regression => "regression",
            Self::Unsupervised => "unsupervised",
        }
    }

    /// Looks up an objective by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|other| other.name() == name)
    }

    /// Reads `data.objective` from a job's settings. A job without this key is a classification job.
    ///
    /// # Errors
    /// Returns an error if this build does not support the objective.
    pub fn from_table(table: &Table) -> Result<Self, TableError> {
        let objective = table.get(keys::OBJECTIVE);
        let objective = objective.map_or(Some(Self::Classification), Self::named);
        objective.ok_or_else(|| table.unknown(keys::OBJECTIVE, "an objective of this build"))
    }

    /// Returns the number of 32-bit words that hold one sample's label, given the number of classes
    /// or targets. A word is a class index, or the bit pattern of an f32 regression target.
    #[must_use]
    pub fn label_len(self, num_outputs: usize) -> usize {
        match self {
            Self::Classification => 1,
            Self::Regression => num_outputs,
            Self::Unsupervised => 0,
        }
    }

    /// Returns the names of the validation metrics that can select the best parameters.
    #[must_use]
    pub fn metrics(self) -> &'static [&'static str] {
        match self {
            Self::Classification => &["accuracy", "loss"],
            Self::Regression => &["loss", "mae", "r2", "rmse"],
            Self::Unsupervised => &["loss"],
        }
    }
}

impl fmt::Display for Objective {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
