//! Finds the thousands separators of a new table, which may differ from those of the training data.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::Path;

use super::positions::NewTable;
use crate::error::DataError;
use crate::formats::csv::cell::parse_any_number;
use crate::formats::csv::decimals::DecimalSeparators;
use crate::formats::csv::records::Record;
use crate::formats::csv::settings::Separator;
use crate::formats::csv::thousands::{find_separator, ungroup};
use crate::preprocessing::{Field, Preprocessing};

/// The separators in the numbers of a table.
#[derive(Default)]
pub(super) struct Notation {
    /// The decimal separators, even if they separate thousands in the training data. Otherwise
    /// `502.125` could be read as 502,125.
    decimal_marks: Vec<char>,
    /// The table's own thousands separators. Empty before parser version 4.
    thousands_marks: BTreeSet<char>,
}

impl Notation {
    pub(super) fn detect(
        path: &Path,
        table: &NewTable,
        model: &Preprocessing,
    ) -> Result<Self, DataError> {
        let is_v4 = model.layout.is_some();
        if !is_v4
            && (model.columns.iter().chain(&model.targets)).all(|field| field.thousands.is_none())
        {
            return Ok(Self::default());
        }
        let positions = &table.positions;
        let used: Vec<usize> = if is_v4 {
            positions
                .numeric_fields(model)
                .map(|(_, index)| index)
                .collect()
        } else {
            positions
                .columns
                .iter()
                .chain(positions.labels.iter().flatten())
                .copied()
                .collect()
        };
        let mut records = table.open(path)?;
        let mut record = Record::default();
        let mut seen = DecimalSeparators::default();
        let mut thousands_marks = BTreeSet::new();
        // An unreadable row is reported when its turn comes.
        while records.read(&mut record).unwrap_or(false) {
            for index in used.iter().filter(|index| **index < record.len()) {
                let text = record.field(*index);
                match parse_any_number(text) {
                    Some(_) => seen.record(record.line, text),
                    None => thousands_marks.extend(find_separator(text)),
                }
            }
        }
        let trusts_points = matches!(
            table.settings.separator,
            Separator::Comma | Separator::JsonLines
        );
        let uses_comma = seen.has_unambiguous_comma || thousands_marks.contains(&'.');
        let uses_point = seen.has_unambiguous_point || trusts_points && !uses_comma;
        let decimal_marks = Vec::from_iter(
            uses_point
                .then_some('.')
                .into_iter()
                .chain(uses_comma.then_some(',')),
        );
        thousands_marks.extend((uses_point && seen.comma.is_some()).then_some(','));
        thousands_marks.retain(|mark| is_v4 && !decimal_marks.contains(mark));
        Ok(Self {
            decimal_marks,
            thousands_marks,
        })
    }

    /// Removes the thousands separators from a value of one of the model's columns.
    pub(super) fn ungroup<'a>(&self, text: &'a str, field: &Field) -> Cow<'a, str> {
        let mut own = self.thousands_marks.iter().copied();
        let own =
            own.find(|mark| field.categories.is_empty() && find_separator(text) == Some(*mark));
        let trained = field
            .thousands
            .filter(|mark| !self.decimal_marks.contains(mark));
        ungroup(text, own.or(trained))
    }

    pub(super) fn warning(&self) -> Option<String> {
        let mark = self.thousands_marks.first()?;
        Some(format!("{mark:?} is read as a thousands separator"))
    }
}
