//! The work of a job as one table: every key that applies, with its value and what it decides. Who
//! understands the keys makes it at submission; the control plane stores it, compares it with another one and
//! hands it to ranks, and reads none of its values. Only [`Change`] has words of its own for three of the keys.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::key::Decides;

/// Values by key, such as `model.layers`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    entries: BTreeMap<String, Entry>,
}

/// A value in a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// As TOML writes it, but strings without quotes. Equal values have equal texts.
    pub text: String,
    /// What it decides of the job.
    pub decides: Decides,
}

/// A table lacks a key or has a value that is none: another build made it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the stored job has {found} for {key}; expected {expected}: was it stored by a later build of muster?"
)]
pub struct TableError {
    key: String,
    found: String,
    expected: &'static str,
}

/// A key on which two tables do not agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key of the job file; `data.digest` where the bytes of the data file changed.
    pub key: String,
    /// What it had; `None` where the key did not apply.
    pub old: Option<Entry>,
    /// What it has now; `None` where the key does not apply any more.
    pub new: Option<Entry>,
}

impl Table {
    /// Sets a key.
    pub fn set(&mut self, key: &str, text: impl fmt::Display, decides: Decides) {
        let text = text.to_string();
        self.entries.insert(key.to_owned(), Entry { text, decides });
    }

    /// The text of a key, if it applies.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.entries.get(key).map(|entry| entry.text.as_str())
    }

    /// Takes a key out.
    pub fn remove(&mut self, key: &str) -> Option<Entry> {
        self.entries.remove(key)
    }

    /// All keys in alphabetical order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Entry)> {
        self.entries
            .iter()
            .map(|(key, entry)| (key.as_str(), entry))
    }

    /// The text of a key that every job of this kind has.
    ///
    /// # Errors
    /// Where the key is not there.
    pub fn text(&self, key: &str) -> Result<&str, TableError> {
        self.get(key)
            .ok_or_else(|| TableError::new(key, None, "a value"))
    }

    /// The value of a key that every job of this kind has.
    ///
    /// # Errors
    /// Where the key is not there, or its text is no such value.
    pub fn value<T: FromStr>(&self, key: &str) -> Result<T, TableError> {
        let text = self.text(key)?;
        let value = text.parse();
        value.map_err(|_| TableError::new(key, Some(text), "a value of another type"))
    }

    /// The value of a key that a job may do without.
    ///
    /// # Errors
    /// Where its text is no such value.
    pub fn optional<T: FromStr>(&self, key: &str) -> Result<Option<T>, TableError> {
        match self.get(key) {
            Some(_) => self.value(key).map(Some),
            None => Ok(None),
        }
    }

    /// The whole numbers of an array.
    ///
    /// # Errors
    /// Where the key is not there, or its text is no such array.
    pub fn list(&self, key: &str) -> Result<Vec<u32>, TableError> {
        let text = self.text(key)?;
        let inner = text
            .strip_prefix('[')
            .and_then(|text| text.strip_suffix(']'));
        let numbers = inner.map(|inner| inner.split(',').map(|one| one.trim().parse().ok()));
        let numbers = numbers.and_then(Iterator::collect);
        numbers.ok_or_else(|| TableError::new(key, Some(text), "an array of whole numbers"))
    }

    /// The strings of an array.
    ///
    /// # Errors
    /// Where the key is not there, or its text is no such array.
    pub fn texts(&self, key: &str) -> Result<Vec<String>, TableError> {
        let text = self.text(key)?;
        let array = text.parse::<toml_edit::Value>().ok();
        let array = array.as_ref().and_then(toml_edit::Value::as_array);
        let texts = array.map(|array| array.iter().map(|one| one.as_str().map(str::to_owned)));
        let texts = texts.and_then(Iterator::collect);
        texts.ok_or_else(|| TableError::new(key, Some(text), "an array of strings"))
    }

    /// The refusal of a text that this build does not know.
    #[must_use]
    pub fn unknown(&self, key: &str, expected: &'static str) -> TableError {
        TableError::new(key, self.get(key), expected)
    }

    /// Only what decides something: enough to compare a job with a later one.
    #[must_use]
    pub fn settings(&self) -> Self {
        let entries = self.entries.iter();
        let decide = entries.filter(|(_, entry)| entry.decides != Decides::Nothing);
        Self {
            entries: decide
                .map(|(key, entry)| (key.clone(), entry.clone()))
                .collect(),
        }
    }

    /// The keys on which `self`, the older table, and `new` do not agree, in alphabetical order. Those that
    /// decide nothing are left out.
    #[must_use]
    pub fn changed(&self, new: &Self) -> Vec<Change> {
        let mut keys: Vec<&String> = self.entries.keys().chain(new.entries.keys()).collect();
        keys.sort_unstable();
        keys.dedup();
        let change = |key: &String| {
            let (old, new) = (self.entries.get(key), new.entries.get(key));
            let text = |entry: Option<&Entry>| entry.map(|entry| entry.text.clone());
            let decides = |entry: &Entry| entry.decides != Decides::Nothing;
            let matters = old.into_iter().chain(new).any(decides);
            (matters && text(old) != text(new)).then(|| Change {
                key: key.clone(),
                old: old.cloned(),
                new: new.cloned(),
            })
        };
        keys.into_iter().filter_map(change).collect()
    }

    /// Whether a state that was made with this table may go on with `new`.
    #[must_use]
    pub fn leads_to(&self, new: &Self) -> bool {
        self.changed(new).iter().all(Change::keeps_the_state)
    }
}

impl FromIterator<(String, Entry)> for Table {
    fn from_iter<I: IntoIterator<Item = (String, Entry)>>(entries: I) -> Self {
        Self {
            entries: entries.into_iter().collect(),
        }
    }
}

impl Change {
    /// Whether the state of a job stays what it is, so that the job may go on with the new value.
    #[must_use]
    pub fn keeps_the_state(&self) -> bool {
        let mut sides = self.old.iter().chain(&self.new);
        sides.all(|entry| entry.decides != Decides::State)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key.as_str() {
            "data.digest" => return f.write_str("the data file changed since the job began"),
            "model.from_digest" => {
                return f
                    .write_str("the model of model.from is another one than when the job began");
            }
            "data.reading" => return f.write_str("the data file is read in another way now"),
            _ => {}
        }
        let text = |side: &Option<Entry>| {
            let text = side.as_ref().map(|entry| entry.text.clone());
            text.unwrap_or_else(|| "not set".to_owned())
        };
        let (key, old, new) = (&self.key, text(&self.old), text(&self.new));
        write!(f, "{key} was {old} and is {new} now")
    }
}

impl TableError {
    /// A value that is not what was expected, or none at all.
    #[must_use]
    pub fn new(key: &str, found: Option<&str>, expected: &'static str) -> Self {
        Self {
            key: key.to_owned(),
            found: found.map_or_else(|| "nothing".to_owned(), |text| format!("{text:?}")),
            expected,
        }
    }
}

/// BLAKE3, in hex, over keys and texts in order, each behind its length: names what decides the bits of a job.
#[must_use]
pub fn identity(keys: &BTreeMap<&str, &str>) -> String {
    let mut hasher = blake3::Hasher::new();
    let mut text = |text: &str| {
        hasher.update(&(text.len() as u64).to_le_bytes());
        hasher.update(text.as_bytes());
    };
    text("muster job identity 1");
    for (key, value) in keys {
        text(key);
        text(value);
    }
    hasher.finalize().to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(entries: &[(&str, &str, Decides)]) -> Table {
        let mut table = Table::default();
        for (key, text, decides) in entries {
            table.set(key, text, *decides);
        }
        table
    }

    #[test]
    fn a_state_goes_on_where_nothing_changes_that_decides_what_it_is() {
        use Decides::{Course, Nothing, State, Steps};
        let old = table(&[
            ("a.width", "8", State),
            ("a.rate", "0.1", Steps),
            ("a.end", "5", Course),
            ("a.folder", "/x", Nothing),
        ]);
        let with = |key: &str, text: &str, decides| {
            let mut new = old.clone();
            new.set(key, text, decides);
            new
        };
        assert_eq!(old.changed(&with("a.folder", "/y", Nothing)), []);
        for (new, keeps) in [
            (with("a.rate", "0.2", Steps), true),
            (with("a.end", "6", Course), true),
            (with("a.width", "9", State), false),
            (with("a.other", "1", State), false),
            // A key that came later, at its default.
            (with("a.other", "1", Nothing), true),
        ] {
            assert_eq!(old.leads_to(&new), keeps, "{:?}", old.changed(&new));
            assert_eq!(old.settings().leads_to(&new.settings()), keeps);
        }
        let told = old.changed(&with("a.rate", "0.2", Steps))[0].to_string();
        assert_eq!(told, "a.rate was 0.1 and is 0.2 now");
        let told = old.changed(&with("data.reading", "x", State))[0].to_string();
        assert_eq!(told, "the data file is read in another way now");
    }

    #[test]
    fn values_are_read_by_their_type_or_refused_with_the_key() {
        let table = table(&[
            ("a.widths", "[16, 32]", Decides::State),
            ("a.rate", "1e-8", Decides::Steps),
            ("a.names", r#"["b c", 'd"']"#, Decides::Steps),
        ]);
        assert_eq!(table.list("a.widths"), Ok(vec![16, 32]));
        assert_eq!(
            table.texts("a.names"),
            Ok(vec!["b c".to_owned(), "d\"".to_owned()])
        );
        assert_eq!(table.value("a.rate"), Ok(1e-8));
        assert_eq!(table.optional::<u32>("a.end"), Ok(None));
        for error in [
            table.value::<u32>("a.rate").unwrap_err(),
            table.list("a.rate").unwrap_err(),
            table.texts("a.widths").unwrap_err(),
            table.text("a.end").unwrap_err(),
        ] {
            assert!(error.to_string().contains(" for a."), "{error}");
        }
    }

    #[test]
    fn keys_and_texts_do_not_run_into_each_other() {
        let of = |key, value| identity(&BTreeMap::from([(key, value)]));
        assert_ne!(of("a", "bc"), of("ab", "c"));
    }
}
