//! Quoting for the CSV files that Muster writes, and protection against spreadsheet formulas.

use crate::error::quoted;

/// A formatter for the text cells of one CSV file.
#[derive(Debug)]
pub struct CsvQuoter {
    is_for_spreadsheet: bool,
    /// The first text that a spreadsheet would evaluate as a formula.
    formula: Option<String>,
}

impl CsvQuoter {
    /// Creates a formatter. If `is_for_spreadsheet` is set, formulas are escaped with an
    /// apostrophe. Otherwise a CSV parser reads back exactly the original text.
    #[must_use]
    pub fn new(is_for_spreadsheet: bool) -> Self {
        Self {
            is_for_spreadsheet,
            formula: None,
        }
    }

    /// Returns `text` as a cell, quoted if it contains a comma, a quote or a line break.
    pub fn cell(&mut self, text: &str) -> String {
        let mut cell = String::new();
        // Depending on the locale, a spreadsheet starts a new cell after any of these characters.
        for part in text.split_inclusive([';', '\t', '\n', '\r']) {
            if is_formula(part) {
                if self.is_for_spreadsheet {
                    cell.push('\'');
                } else {
                    self.formula.get_or_insert_with(|| text.to_owned());
                }
            }
            cell.push_str(part);
        }
        if cell.contains([',', '"', '\n', '\r']) {
            format!("\"{}\"", cell.replace('"', "\"\""))
        } else {
            cell
        }
    }

    /// Returns a warning if any cell so far is an unescaped formula.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let formula = quoted(self.formula.as_ref()?);
        Some(format!(
            "a spreadsheet would evaluate {formula} as a formula; use --spreadsheet to escape \
             such values"
        ))
    }
}

/// Whether a spreadsheet would evaluate the text. Signed numbers and lone signs are harmless.
fn is_formula(text: &str) -> bool {
    let text = text.trim().trim_start_matches('"');
    let is_number = text.parse().is_ok_and(f64::is_finite);
    text.len() > 1 && text.starts_with(['=', '+', '-', '@']) && !is_number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_are_escaped_or_reported() {
        for (text, exact, escaped) in [
            ("=1+1", "=1+1", "'=1+1"),
            ("@SUM(A1,A2)", "\"@SUM(A1,A2)\"", "\"'@SUM(A1,A2)\""),
            ("-2+3", "-2+3", "'-2+3"),
            ("-inf", "-inf", "'-inf"),
            ("\t+A1", "\t+A1", "\t'+A1"),
            ("a;=A1", "a;=A1", "a;'=A1"),
        ] {
            let [mut plain, mut safe] = [false, true].map(CsvQuoter::new);
            assert_eq!([plain.cell(text), safe.cell(text)], [exact, escaped]);
            assert!(plain.warning().is_some() && safe.warning().is_none());
        }
    }

    #[test]
    fn ordinary_text_is_unaffected_by_formula_escaping() {
        for text in ["oak", "-1", "+1.5e3", "-", "+", "<=50K", "p(=1+1)", ""] {
            for mut quoter in [false, true].map(CsvQuoter::new) {
                assert_eq!((quoter.cell(text), quoter.warning()), (text.into(), None));
            }
        }
    }
}
