//! Reads the tables of a configuration file, and reports each problem with its line.

use std::ops::RangeInclusive;

use toml_edit::{Document, Item};

use crate::job::Error;
use crate::job::closest_match::closest_match;
use crate::job::error::{escaped, quoted};
use crate::job::lookalikes::syntax_problem;

const MAX_BYTES: usize = 1 << 20;

/// A file that is being read, and its problems so far.
#[derive(Debug)]
pub struct Reader<'a> {
    text: &'a str,
    file_name: String,
    error: Error,
}

/// A key of a table, with its value and its position in the text.
#[derive(Debug)]
pub struct Entry<'a> {
    pub key: &'a str,
    pub item: &'a Item,
    offset: Option<usize>,
}

impl Reader<'_> {
    /// Parses `text`, and passes its root table to `read`. `file_name` is used in error messages.
    ///
    /// # Errors
    /// Returns one line for each problem.
    pub fn read<T>(
        text: &str,
        file_name: &str,
        read: impl FnOnce(&mut Reader<'_>, &Entry<'_>) -> T,
    ) -> Result<T, Error> {
        let mut reader = Reader {
            text,
            file_name: escaped(file_name),
            error: Error::default(),
        };
        if text.len() > MAX_BYTES {
            let message = format!("the file is too large; expected at most {MAX_BYTES} bytes");
            return Err(Error::new(&reader.file_name, message));
        }
        let document = Document::parse(text).map_err(|error| {
            let location = reader.location(error.span().map(|span| span.start));
            Error::new(&location, syntax_problem(text, &error))
        })?;
        let root = Entry {
            key: "",
            item: document.as_item(),
            offset: None,
        };
        let value = read(&mut reader, &root);
        reader.error.or(value)
    }

    /// Returns the entries of a table.
    pub fn entries<'e>(&mut self, parent: &Entry<'e>) -> Vec<Entry<'e>> {
        let Some(table) = parent.item.as_table_like() else {
            self.refuse(parent, "expected a table, such as [teams.vision]");
            return Vec::new();
        };
        let entry = |(key, item)| Entry {
            key,
            item,
            offset: (table.key(key).and_then(toml_edit::Key::span)).map(|span| span.start),
        };
        table.iter().map(entry).collect()
    }

    /// Returns the entries with these keys, and refuses all others.
    pub fn fields<'e, const N: usize>(
        &mut self,
        parent: &Entry<'e>,
        keys: [&str; N],
    ) -> [Option<Entry<'e>>; N] {
        let mut fields = [const { None }; N];
        for entry in self.entries(parent) {
            if let Some(index) = keys.iter().position(|key| *key == entry.key) {
                fields[index] = Some(entry);
                continue;
            }
            let advice = match closest_match(entry.key, keys) {
                Some(key) => format!("did you mean {key:?}?"),
                None => format!("expected one of {}", keys.join(", ")),
            };
            self.refuse(&entry, &format!("unknown key; {advice}"));
        }
        fields
    }

    /// Parses an entry if it is present, and records the error if that fails.
    pub fn value<T>(
        &mut self,
        entry: Option<Entry<'_>>,
        parse: impl FnOnce(&Item) -> Result<T, String>,
    ) -> Option<T> {
        let entry = entry?;
        let value = parse(entry.item);
        value.map_err(|error| self.refuse(&entry, &error)).ok()
    }

    /// Reads an integer in a range.
    pub fn integer<T>(&mut self, entry: Option<Entry<'_>>, range: RangeInclusive<T>) -> Option<T>
    where
        T: TryFrom<i64> + PartialOrd + std::fmt::Display,
    {
        self.value(entry, |item| {
            let value = item.as_integer().and_then(|value| value.try_into().ok());
            let min = range.start();
            let max = range.end();
            (value.filter(|value| range.contains(value)))
                .ok_or_else(|| format!("expected an integer from {min} to {max}"))
        })
    }

    /// Reads a string with a unit, such as a duration.
    pub fn quantity(
        &mut self,
        entry: Option<Entry<'_>>,
        parse: fn(&str) -> Result<u64, &'static str>,
    ) -> Option<u64> {
        self.value(entry, |item| {
            parse(item.as_str().unwrap_or_default()).map_err(str::to_owned)
        })
    }

    /// Records a problem with an entry.
    pub fn refuse(&mut self, entry: &Entry<'_>, message: &str) {
        if !self.error.is_full() {
            let location = self.location(entry.offset);
            (self.error).push(&location, format!("{}: {message}", quoted(entry.key)));
        }
    }

    fn location(&self, offset: Option<usize>) -> String {
        match offset.and_then(|offset| self.text.get(..offset)) {
            Some(before) => format!("{}:{}", self.file_name, before.matches('\n').count() + 1),
            None => self.file_name.clone(),
        }
    }
}
