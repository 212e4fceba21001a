//! The former names of items that declare and read job file keys, kept for compatibility with
//! earlier releases.

use super::{Affects, Key, Kind};
use crate::job::{Table, TableError, TrainingSettings};

/// Deprecated name of [`Affects`].
#[deprecated(note = "renamed to `Affects`")]
pub type Decides = Affects;

impl Affects {
    /// Deprecated name of [`Affects::StopOrReports`].
    #[deprecated(note = "renamed to `StopOrReports`")]
    #[expect(non_upper_case_globals, reason = "stands in for a variant")]
    pub const Course: Self = Self::StopOrReports;
}

/// Deprecated name of [`TrainingSettings`].
#[deprecated(note = "renamed to `TrainingSettings`")]
pub type Work = TrainingSettings;

impl Kind {
    /// Deprecated name of [`Kind::TextList`].
    #[deprecated(note = "renamed to `TextList`")]
    #[expect(non_upper_case_globals, reason = "stands in for a variant")]
    pub const Texts: Self = Self::TextList;
}

impl Table {
    /// Deprecated name of [`Table::strings`].
    ///
    /// # Errors
    /// See [`Table::strings`].
    #[deprecated(note = "renamed to `strings`")]
    pub fn texts(&self, key: &str) -> Result<Vec<String>, TableError> {
        self.strings(key)
    }
}

impl Key {
    /// Deprecated name of [`Key::integer`].
    #[deprecated(note = "renamed to `integer`")]
    #[must_use]
    pub const fn whole(name: &'static str, min: u64, max: u64, example: &'static str) -> Self {
        Self::integer(name, min, max, example)
    }

    /// Deprecated name of [`Key::integers`].
    #[deprecated(note = "renamed to `integers`")]
    #[must_use]
    pub const fn wholes(
        name: &'static str,
        max_len: usize,
        max: u32,
        example: &'static str,
    ) -> Self {
        Self::integers(name, max_len, max, example)
    }

    /// Deprecated name of [`Key::default_to_example`].
    #[deprecated(note = "renamed to `default_to_example`")]
    #[must_use]
    pub const fn or_example(self) -> Self {
        self.default_to_example()
    }

    /// Deprecated name of [`Key::optional`].
    #[deprecated(note = "renamed to `optional`")]
    #[must_use]
    pub const fn or_nothing(self) -> Self {
        self.optional()
    }

    /// Deprecated name of [`Key::affects`].
    #[deprecated(note = "renamed to `affects`")]
    #[must_use]
    pub const fn decides(self, affects: Affects) -> Self {
        self.affects(affects)
    }

    /// Deprecated name of [`Key::added_later`].
    #[deprecated(note = "renamed to `added_later`")]
    #[must_use]
    pub const fn later(self) -> Self {
        self.added_later()
    }

    /// Deprecated name of [`Key::incompatible_at`].
    #[deprecated(note = "renamed to `incompatible_at`")]
    #[must_use]
    pub const fn apart_at(self, value: &'static str) -> Self {
        self.incompatible_at(value)
    }
}
