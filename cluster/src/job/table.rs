//! The training settings of a job as one table: every applicable key, with its value and its
//! effect. The table is built at submission. The control plane stores it, compares it with other
//! tables and sends it to ranks, but does not interpret its values. The exceptions are
//! [`Change`], which has special messages for three keys, and the keys that may hold [secrets](super::secrets).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::key::Affects;
use super::keys::built_in::{DATA_DIGEST, DATA_READING, MODEL_DIGEST};
use super::keys::program::{COMMAND, GROUP_SIZE, VARIABLES};
use super::secrets::is_secret;
use super::string_list::parse_strings;
use super::typed_key::TypedKey;
use super::{arguments, variables};

/// Values by key, such as `model.layers`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    entries: BTreeMap<String, Entry>,
    /// Whether [`COMMAND`] is set. The planner asks this for every open job in every pass.
    has_program: bool,
    /// The parsed value of [`GROUP_SIZE`], for the same reason.
    group_size: Option<u32>,
}

/// A value in a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value in TOML syntax, but with strings unquoted. Equal values have equal text.
    pub text: String,
    /// The effect of the value on the job.
    pub affects: Affects,
}

/// The error for a missing key or an invalid value, which means that another build created the
/// table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the stored job has {found} for {key}, expected {expected}; it may have been stored by \
     a newer build of muster"
)]
pub struct TableError {
    key: String,
    found: String,
    expected: &'static str,
}

/// A key whose value differs between two tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The job file key, or `data.digest` if the contents of the data file changed.
    pub key: String,
    /// The old value; `None` if the key did not apply.
    pub old: Option<Entry>,
    /// The new value; `None` if the key does not apply.
    pub new: Option<Entry>,
}

impl Table {
    /// Sets a key.
    pub fn set(&mut self, key: impl AsRef<str>, text: impl fmt::Display, affects: Affects) {
        let key = key.as_ref();
        let text = text.to_string();
        if key == GROUP_SIZE.path() {
            self.group_size = text.parse().ok();
        }
        self.entries.insert(key.to_owned(), Entry { text, affects });
        self.has_program |= key == COMMAND.path();
    }

    pub(super) fn has_program(&self) -> bool {
        self.has_program
    }

    pub(super) fn group_size(&self) -> Option<u32> {
        self.group_size
    }

    /// Returns the text of a key, if it applies.
    #[must_use]
    pub fn get(&self, key: impl AsRef<str>) -> Option<&str> {
        let entry = self.entries.get(key.as_ref())?;
        Some(&entry.text)
    }

    /// Returns whether a key is set to `value`.
    #[must_use]
    pub fn is<T: FromStr + PartialEq>(&self, key: TypedKey<T>, value: T) -> bool {
        self.optional(key) == Ok(Some(value))
    }

    /// Removes a key.
    pub fn remove(&mut self, key: impl AsRef<str>) -> Option<Entry> {
        let key = key.as_ref();
        self.has_program &= key != COMMAND.path();
        if key == GROUP_SIZE.path() {
            self.group_size = None;
        }
        self.entries.remove(key)
    }

    /// Iterates over all keys in alphabetical order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Entry)> {
        self.entries
            .iter()
            .map(|(key, entry)| (key.as_str(), entry))
    }

    /// Returns the text of a required key.
    ///
    /// # Errors
    /// Returns an error if the key is missing.
    pub fn text(&self, key: impl AsRef<str>) -> Result<&str, TableError> {
        self.get(&key)
            .ok_or_else(|| TableError::new(key, None, "a value"))
    }

    /// Parses the value of a required key.
    ///
    /// # Errors
    /// Returns an error if the key is missing or its text does not parse as `T`.
    pub fn value<T: FromStr>(&self, key: TypedKey<T>) -> Result<T, TableError> {
        let text = self.text(key)?;
        let value = text.parse();
        value.map_err(|_| TableError::new(key, Some(text), "a value of another type"))
    }

    /// Parses the value of an optional key.
    ///
    /// # Errors
    /// Returns an error if the text does not parse as `T`.
    pub fn optional<T: FromStr>(&self, key: TypedKey<T>) -> Result<Option<T>, TableError> {
        match self.get(key) {
            Some(_) => self.value(key).map(Some),
            None => Ok(None),
        }
    }

    /// Parses an array of integers.
    ///
    /// # Errors
    /// Returns an error if the key is missing or is not such an array.
    pub fn list(&self, key: TypedKey<Vec<u32>>) -> Result<Vec<u32>, TableError> {
        let text = self.text(key)?;
        let inner = text
            .strip_prefix('[')
            .and_then(|text| text.strip_suffix(']'));
        let numbers = inner.map(|inner| inner.split(',').map(|item| item.trim().parse().ok()));
        let numbers = numbers.and_then(Iterator::collect);
        numbers.ok_or_else(|| TableError::new(key, Some(text), "an array of integers"))
    }

    /// Parses an array of strings.
    ///
    /// # Errors
    /// Returns an error if the key is missing or is not such an array.
    pub fn strings(&self, key: TypedKey<Vec<String>>) -> Result<Vec<String>, TableError> {
        let text = self.text(key)?;
        parse_strings(text).ok_or_else(|| TableError::new(key, Some(text), "an array of strings"))
    }

    /// Returns the error for a value that this build does not recognize.
    #[must_use]
    pub fn unknown(&self, key: impl AsRef<str>, expected: &'static str) -> TableError {
        TableError::new(&key, self.get(&key), expected)
    }

    /// Returns only the keys that affect the job, which suffice to compare it with a later
    /// submission.
    #[must_use]
    pub fn settings(&self) -> Self {
        let entries = self.entries.iter();
        let relevant = entries.filter(|(_, entry)| entry.affects != Affects::Nothing);
        let relevant = relevant.map(|(key, entry)| (key.clone(), entry.clone()));
        relevant.collect()
    }

    /// Returns the keys that differ between `self` (the older table) and `new`, in alphabetical
    /// order. Keys marked [`Affects::Nothing`] are omitted.
    #[must_use]
    pub fn changed(&self, new: &Self) -> Vec<Change> {
        if self == new {
            return Vec::new();
        }
        let mut keys: Vec<&String> = self.entries.keys().chain(new.entries.keys()).collect();
        keys.sort_unstable();
        keys.dedup();
        let change = |key: &String| {
            let old = self.entries.get(key);
            let new = new.entries.get(key);
            let text = |entry: Option<&Entry>| entry.map(|entry| entry.text.clone());
            let affects_job = |entry: &Entry| entry.affects != Affects::Nothing;
            let is_relevant = old.into_iter().chain(new).any(affects_job);
            (is_relevant && text(old) != text(new)).then(|| Change {
                key: key.clone(),
                old: old.cloned(),
                new: new.cloned(),
            })
        };
        keys.into_iter().filter_map(change).collect()
    }

    /// Returns whether a state that was produced with this table can resume with `new`.
    #[must_use]
    pub fn can_resume_with(&self, new: &Self) -> bool {
        self.changed(new).iter().all(Change::is_resumable)
    }

    /// Returns the names and the values of the job's variables that look like secrets.
    #[must_use]
    pub fn secret_variables(&self) -> Vec<(String, String)> {
        let all = self.strings(VARIABLES).unwrap_or_default();
        let pairs = all.iter().filter_map(|text| text.split_once('='));
        let secrets = pairs.filter(|(name, value)| is_secret(name, value));
        Vec::from_iter(secrets.map(|(name, value)| (name.to_owned(), value.to_owned())))
    }

    /// Returns the table as ledgers record it; see [`variables::digest`].
    #[must_use]
    pub(crate) fn with_digested_variables(self) -> Self {
        self.with_text(VARIABLES, variables::digest)
    }

    /// Returns the table as manifests record it: with digests for all variables, and for the
    /// arguments that look like secrets.
    #[must_use]
    pub fn with_digested_secrets(self) -> Self {
        self.with_digested_variables()
            .with_text(COMMAND, arguments::digest_secrets)
    }

    /// Returns the table as output shows it: with digests only for what looks like a secret.
    #[must_use]
    pub fn with_masked_secrets(self) -> Self {
        self.with_text(VARIABLES, variables::mask)
            .with_text(COMMAND, arguments::digest_secrets)
    }

    /// Undoes [`Self::with_digested_secrets`] for each key whose digests match the values in `job`.
    /// Without this, a job would differ from its own checkpoints.
    pub fn restore_secrets(&mut self, job: &Self) {
        self.restore_variables(job);
        self.restore_arguments(job);
    }

    /// Like [`Self::restore_secrets`], but only for the command.
    pub fn restore_arguments(&mut self, job: &Self) {
        self.restore(job, COMMAND, arguments::digest_secrets);
    }

    /// Undoes [`Self::with_digested_variables`] in the same way.
    pub(crate) fn restore_variables(&mut self, job: &Self) {
        self.restore(job, VARIABLES, variables::digest);
    }

    fn restore(&mut self, job: &Self, key: TypedKey<Vec<String>>, digest: fn(&str) -> String) {
        if let Some(text) = job.get(key)
            && self.get(key) == Some(digest(text).as_str())
        {
            *self = std::mem::take(self).with_text(key, |_| text.to_owned());
        }
    }

    fn with_text(
        mut self,
        key: TypedKey<Vec<String>>,
        replace: impl FnOnce(&str) -> String,
    ) -> Self {
        if let Some(entry) = self.entries.get_mut(key.path()) {
            entry.text = replace(&entry.text);
        }
        self
    }
}

impl FromIterator<(String, Entry)> for Table {
    fn from_iter<I: IntoIterator<Item = (String, Entry)>>(entries: I) -> Self {
        let entries = BTreeMap::from_iter(entries);
        Self {
            has_program: entries.contains_key(COMMAND.path()),
            group_size: entries
                .get(GROUP_SIZE.path())
                .and_then(|entry| entry.text.parse().ok()),
            entries,
        }
    }
}

impl Change {
    /// Returns whether the job's state stays valid, so that the job can resume with the new value.
    #[must_use]
    pub fn is_resumable(&self) -> bool {
        let mut sides = self.old.iter().chain(&self.new);
        sides.all(|entry| entry.affects != Affects::State)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key.as_str() {
            DATA_DIGEST => return f.write_str("the data file has changed since the job started"),
            MODEL_DIGEST => {
                return f.write_str("the model in model.from has changed since the job started");
            }
            DATA_READING => {
                return f.write_str("the data file is parsed differently than before");
            }
            _ => {}
        }
        let text = |side: &Option<Entry>| match side {
            Some(entry) if self.key == VARIABLES.path() => variables::mask(&entry.text),
            Some(entry) if self.key == COMMAND.path() => arguments::digest_secrets(&entry.text),
            Some(entry) => entry.text.clone(),
            None => "unset".to_owned(),
        };
        let key = &self.key;
        let old = text(&self.old);
        let new = text(&self.new);
        write!(f, "{key} changed from {old} to {new}")
    }
}

impl TableError {
    /// Creates an error for an unexpected value, or for a missing one if `found` is `None`.
    #[must_use]
    pub fn new(key: impl AsRef<str>, found: Option<&str>, expected: &'static str) -> Self {
        Self {
            key: key.as_ref().to_owned(),
            found: found.map_or_else(|| "no value".to_owned(), |text| format!("{text:?}")),
            expected,
        }
    }
}

/// Returns the identity (settings fingerprint) of a job: BLAKE3, in hex, over the length-prefixed
/// keys and values in order. `keys` holds the settings that affect the results.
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
    use crate::job::{Key, Kind};

    fn key<T>(path: &'static str) -> TypedKey<T> {
        TypedKey::new(Key::of(path, Kind::Text, ""))
    }

    fn table(entries: &[(&str, &str, Affects)]) -> Table {
        let mut table = Table::default();
        for (key, text, affects) in entries {
            table.set(key, text, *affects);
        }
        table
    }

    #[test]
    fn group_size_follows_its_entry() {
        let mut table = table(&[(GROUP_SIZE.path(), "4", Affects::Steps)]);
        assert_eq!(table.group_size(), Some(4));
        assert_eq!(table.settings(), table);
        table.set(GROUP_SIZE.path(), "many", Affects::Steps);
        assert_eq!(table.group_size(), None);
        table.set(GROUP_SIZE.path(), 2, Affects::Steps);
        table.remove(GROUP_SIZE.path());
        assert_eq!(table, Table::default());
    }

    #[test]
    fn job_can_resume_unless_a_state_key_changes() {
        use Affects::{Nothing, State, Steps, StopOrReports};
        let old = table(&[
            ("a.width", "8", State),
            ("a.rate", "0.1", Steps),
            ("a.end", "5", StopOrReports),
            ("a.folder", "/x", Nothing),
        ]);
        let with_value = |key: &str, text: &str, affects| {
            let mut new = old.clone();
            new.set(key, text, affects);
            new
        };
        assert_eq!(old.changed(&with_value("a.folder", "/y", Nothing)), []);
        for (new, can_resume) in [
            (with_value("a.rate", "0.2", Steps), true),
            (with_value("a.end", "6", StopOrReports), true),
            (with_value("a.width", "9", State), false),
            (with_value("a.other", "1", State), false),
            // A key that was added later, at its default value.
            (with_value("a.other", "1", Nothing), true),
        ] {
            assert_eq!(
                old.can_resume_with(&new),
                can_resume,
                "{:?}",
                old.changed(&new)
            );
            assert_eq!(old.settings().can_resume_with(&new.settings()), can_resume);
        }
        let message = old.changed(&with_value("a.rate", "0.2", Steps))[0].to_string();
        assert_eq!(message, "a.rate changed from 0.1 to 0.2");
        let message = old.changed(&with_value("data.reading", "x", State))[0].to_string();
        assert_eq!(message, "the data file is parsed differently than before");
    }

    #[test]
    fn values_parse_by_type_and_errors_name_the_key() {
        let table = table(&[
            ("a.widths", "[16, 32]", Affects::State),
            ("a.rate", "1e-8", Affects::Steps),
            ("a.names", r#"["b c", 'd"']"#, Affects::Steps),
        ]);
        assert_eq!(table.list(key("a.widths")), Ok(vec![16, 32]));
        assert_eq!(
            table.strings(key("a.names")),
            Ok(vec!["b c".to_owned(), "d\"".to_owned()])
        );
        assert_eq!(table.value(key("a.rate")), Ok(1e-8));
        assert_eq!(table.optional::<u32>(key("a.end")), Ok(None));
        for error in [
            table.value::<u32>(key("a.rate")).unwrap_err(),
            table.list(key("a.rate")).unwrap_err(),
            table.strings(key("a.widths")).unwrap_err(),
            table.text("a.end").unwrap_err(),
        ] {
            assert!(error.to_string().contains(" for a."), "{error}");
        }
    }

    #[test]
    fn identity_separates_keys_from_values() {
        let hash_pair = |key, value| identity(&BTreeMap::from([(key, value)]));
        assert_ne!(hash_pair("a", "bc"), hash_pair("ab", "c"));
    }
}
