//! Tracks decimal points and commas, to detect numbers that may have thousands separators.

use std::path::Path;

use super::cell::may_be_thousands;
use super::settings::Separator;
use crate::error::{DataError, quoted};

/// The line number and text of the first field that meets some condition, if there is one.
pub(super) type Occurrence = Option<(u64, String)>;

/// The decimal separators seen in numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct DecimalSeparators {
    pub(super) point: Occurrence,
    pub(super) comma: Occurrence,
    /// Whether some number has a point that cannot be a thousands separator.
    pub(super) has_unambiguous_point: bool,
    /// Whether some number has a comma that cannot be a thousands separator.
    pub(super) has_unambiguous_comma: bool,
}

impl DecimalSeparators {
    /// Records a field that is a number.
    pub(super) fn record(&mut self, line: u64, text: &str) {
        let (first, is_unambiguous) = match text.bytes().find(|byte| matches!(byte, b'.' | b',')) {
            Some(b'.') => (&mut self.point, &mut self.has_unambiguous_point),
            Some(_) => (&mut self.comma, &mut self.has_unambiguous_comma),
            None => return,
        };
        *is_unambiguous = *is_unambiguous || !may_be_thousands(text);
        first.get_or_insert_with(|| (line, text.to_owned()));
    }

    pub(super) fn merge(self, other: Self) -> Self {
        let earliest = |a: Occurrence, b: Occurrence| a.into_iter().chain(b).min();
        Self {
            point: earliest(self.point, other.point),
            comma: earliest(self.comma, other.comma),
            has_unambiguous_point: self.has_unambiguous_point || other.has_unambiguous_point,
            has_unambiguous_comma: self.has_unambiguous_comma || other.has_unambiguous_comma,
        }
    }

    /// Whether the decimal separator of a training file is a comma.
    ///
    /// # Errors
    /// Returns an error if both separators occur, or if every comma could be a thousands separator.
    pub(super) fn uses_comma(&self, path: &Path) -> Result<bool, DataError> {
        let Some((line, comma)) = &self.comma else {
            return Ok(false);
        };
        if let Some(error) = self.mixed_separators_error(path) {
            return Err(error);
        }
        if !self.has_unambiguous_comma {
            let problem = format!(
                "the comma in {} could be a thousands separator or a decimal comma; \
                 write numbers with a decimal point and without thousands separators",
                quoted(comma)
            );
            return Err(DataError::row(path, *line, problem));
        }
        Ok(true)
    }

    /// Returns an error if both separators occur, and one of them could be a thousands separator.
    pub(super) fn thousands_error(&self, path: &Path) -> Option<DataError> {
        let is_unambiguous = self.has_unambiguous_point && self.has_unambiguous_comma;
        (!is_unambiguous).then(|| self.mixed_separators_error(path))?
    }

    /// Returns a warning if every decimal separator could instead be a thousands separator. Points
    /// are trusted in comma-separated files and in JSON, which are rarely written in other
    /// notations.
    pub(super) fn thousands_warning(&self, separator: Separator) -> Option<String> {
        let trusts_points = matches!(separator, Separator::Comma | Separator::JsonLines);
        let point = self.point.as_ref().filter(|_| !trusts_points);
        let (line, text) = self.comma.as_ref().or(point)?;
        (!self.has_unambiguous_point && !self.has_unambiguous_comma).then(|| {
            format!(
                "{} on line {line} is read as a decimal fraction; if the file has thousands \
                 separators, remove them",
                quoted(text)
            )
        })
    }

    fn mixed_separators_error(&self, path: &Path) -> Option<DataError> {
        let ((line, comma), (point_line, point)) = self.comma.as_ref().zip(self.point.as_ref())?;
        let problem = format!(
            "{} uses a decimal comma, but {} on line {point_line} uses a decimal point; use one \
             notation for all numbers, without thousands separators",
            quoted(comma),
            quoted(point)
        );
        Some(DataError::row(path, *line, problem))
    }
}
