//! Selects the rows that form the validation set.

use crate::permutation::Permutation;

/// The key of the permutation that selects the validation rows. It is independent of the job's
/// seed, so that runs on the same file are comparable. Taking every fifth row would be biased,
/// because rows are often periodic: in the digits data set the period is ten.
const HOLDOUT_KEY: u64 = 0x6d75_7374_6572_0001;

/// The assignment of rows to the validation set.
#[derive(Clone, Debug)]
pub(crate) struct Holdout {
    /// The order in which rows are held out, or `None` for the last rows.
    permutation: Option<Permutation>,
    /// Whether each row is held out. If it is set, it replaces the order.
    mask: Option<Vec<bool>>,
    num_rows: u64,
    num_held_out: u64,
}

impl Holdout {
    pub(crate) fn new(num_rows: u64, holdout: f64) -> Self {
        Self {
            permutation: (num_rows > 0).then(|| Permutation::new(HOLDOUT_KEY, num_rows)),
            mask: None,
            num_rows,
            num_held_out: (num_rows as f64 * holdout).round() as u64,
        }
    }

    /// Holds out the last rows, as a time series requires.
    pub(crate) fn last(num_rows: u64, num_held_out: u64) -> Self {
        Self {
            permutation: None,
            mask: None,
            num_rows,
            num_held_out,
        }
    }

    /// Holds out the rows that are `true` in `mask`.
    pub(crate) fn from_mask(mask: Vec<bool>) -> Self {
        Self {
            permutation: None,
            num_rows: mask.len() as u64,
            num_held_out: mask.iter().filter(|is_set| **is_set).count() as u64,
            mask: Some(mask),
        }
    }

    pub(crate) fn num_held_out(&self) -> u64 {
        self.num_held_out
    }

    pub(crate) fn is_held_out(&self, row: u64) -> bool {
        if let Some(mask) = &self.mask {
            return mask[row as usize];
        }
        match self.permutation {
            Some(permutation) => permutation.get(row) < self.num_held_out,
            None => row + self.num_held_out >= self.num_rows,
        }
    }
}
