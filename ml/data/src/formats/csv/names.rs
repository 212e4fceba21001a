//! Compares and looks up class and category names.

use std::borrow::Cow;
use std::collections::HashMap;

use super::cell::{class_name, normalize_nfc, parse_any_number, parse_cell};
use crate::preprocessing::Field;

/// Returns a key that is equal for all spellings of one name. Tools rewrite `1` as `1.0` or `+1`,
/// and `True` as `TRUE`. Other differences are significant, such as those between the codes `01`
/// and `001`.
pub(super) fn name_key(text: &str) -> Cow<'_, str> {
    match parse_any_number(text) {
        Some(number) if number.fract() == 0.0 && text.contains(['.', ',']) => {
            Cow::Owned((number + 0.0).to_string())
        }
        Some(_) => Cow::Borrowed(text.trim_start_matches('+')),
        None => ["true", "false"]
            .into_iter()
            .find(|flag| text.eq_ignore_ascii_case(flag))
            .map_or_else(|| normalize_nfc(text), Cow::Borrowed),
    }
}

/// Returns the key of a category. In a column of codes, each spelling of a number is its own value.
pub(super) fn category_key(text: &str, has_codes: bool) -> Cow<'_, str> {
    if has_codes && parse_any_number(text).is_some() {
        Cow::Borrowed(text)
    } else {
        name_key(text)
    }
}

/// An index of the classes or categories defined by a job or a model.
pub(super) struct NameIndex<'a> {
    pub(super) names: &'a [String],
    by_name: HashMap<&'a str, u32>,
    by_key: HashMap<Cow<'a, str>, u32>,
    /// Whether the names are codes, so that no other spelling of a number matches them.
    has_codes: bool,
}

impl<'a> NameIndex<'a> {
    pub(super) fn new(names: &'a [String]) -> Self {
        Self {
            names,
            by_name: names.iter().map(String::as_str).zip(0..).collect(),
            by_key: names.iter().map(|name| name_key(name)).zip(0..).collect(),
            has_codes: false,
        }
    }

    /// Returns the index of the categories or classes in a model's column.
    pub(super) fn for_field(names: &'a [String], field: &Field) -> Self {
        Self {
            has_codes: field.has_codes,
            ..Self::new(names)
        }
    }

    /// Returns the position of the name that matches a field.
    pub(super) fn find(&self, text: &str) -> Option<u32> {
        let by_name = |name: &str| self.by_name.get(name).copied();
        let exact = by_name(&normalize_nfc(text));
        if self.has_codes && parse_any_number(text).is_some() {
            return exact;
        }
        exact
            .or_else(|| self.by_key.get(&*name_key(text)).copied())
            // Parser version 1 stores `01` as `1`.
            .or_else(|| by_name(&class_name(parse_cell(text, text.contains(',')))?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_equivalent_spellings_only() {
        let names = ["01", "001", "1.0", "True", "7", "oak"].map(str::to_owned);
        let index = NameIndex::new(&names);
        for (text, expected) in [
            ("01", Some(0)),
            ("001", Some(1)),
            ("0001", None),
            ("1", Some(2)),
            ("+1", Some(2)),
            ("1,00", Some(2)),
            ("TRUE", Some(3)),
            ("true", Some(3)),
            ("false", None),
            ("007", Some(4)),
            ("Oak", None),
            ("", None),
        ] {
            assert_eq!(index.find(text), expected, "{text:?}");
        }
    }
}
