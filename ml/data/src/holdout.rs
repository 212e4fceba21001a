//! The choice of the rows that form the validation set.

use crate::permutation::Permutation;

/// The key of the permutation that decides which rows are held out. It does not depend on the seed, so
/// that runs on one file can be compared. (Holding out every fifth row would not do: rows often follow
/// a rhythm, which for the digits has a period of ten.)
const HOLDOUT_KEY: u64 = 0x6d75_7374_6572_0001;

/// Decides which rows are held out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holdout {
    permutation: Option<Permutation>,
    number: u64,
}

impl Holdout {
    pub(crate) fn of(num_rows: u64, holdout: f64) -> Self {
        Self {
            permutation: (num_rows > 0).then(|| Permutation::new(HOLDOUT_KEY, num_rows)),
            number: (num_rows as f64 * holdout).round() as u64,
        }
    }

    pub(crate) fn num_held_out(&self) -> u64 {
        self.number
    }

    pub(crate) fn holds_out(&self, row: u64) -> bool {
        self.permutation
            .is_some_and(|permutation| permutation.at(row) < self.number)
    }
}
