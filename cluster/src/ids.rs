//! Newtypes for numbers and names that must not be confused with each other.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the next number.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

number!(
    /// An id that increases each time a job rolls back to a checkpoint or is submitted again.
    History(u64),
    "h"
);
number!(
    /// The number of a world (a job's process group), used as a fencing token against older worlds.
    Generation(u64),
    "g"
);
number!(
    /// The number of updates applied so far: step `s` turns state `s` into state `s + 1`.
    Step(u64),
    ""
);
number!(
    /// A rank's index in its world, from 0.
    RankId(u32),
    ""
);
number!(
    /// A process of a job, numbered from 1 over the job's lifetime. One process can be a rank in
    /// many worlds.
    ProcessId(u64),
    "p"
);
number!(
    /// The index of a logical shard (a fixed slice of a step's global batch), from 0.
    ShardId(u32),
    ""
);
number!(
    /// Identifies one run of a worker daemon. The number increases each time the daemon restarts.
    Incarnation(u64),
    "i"
);

/// Sixteen random bytes that a client chooses per request, so that a retry gets the original
/// response.
pub type RequestId = [u8; 16];

/// The random id of a job, which tells it apart from other jobs with its name on any cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobId(pub [u8; 16]);

impl JobId {
    /// Parses the displayed form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let number = u128::from_str_radix(text, 16).ok()?;
        Some(Self(number.to_be_bytes()))
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// The random number that ends the names of a job's checkpoint folder and working directory. A job
/// that starts over gets a new one, so a folder never mixes two runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FolderId(pub u32);

impl FolderId {
    /// Returns the id that ends a folder's name, path or URL.
    #[must_use]
    pub fn of_folder(folder: &str) -> Option<Self> {
        let (_, digits) = folder.rsplit_once('-')?;
        u32::from_str_radix(digits, 16).ok().map(Self)
    }
}

impl From<JobId> for FolderId {
    fn from(JobId([a, b, c, d, ..]): JobId) -> Self {
        Self(u32::from_be_bytes([a, b, c, d]))
    }
}

impl fmt::Display for FolderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The ids under which a job's work is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageIds {
    /// The job's id, which never changes.
    pub job: JobId,
    /// The id of its current folders.
    pub folder: FolderId,
}

impl From<JobId> for StorageIds {
    fn from(job: JobId) -> Self {
        let folder = job.into();
        Self { job, folder }
    }
}

/// The error for an invalid name. Its message states the rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid name {name:?}: expected 1 to 63 letters, digits, '-', '_' or '.', starting \
     with a letter or digit"
)]
pub struct BadName {
    name: String,
}

fn is_valid_name(text: &str) -> bool {
    let starts_alphanumeric = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    let all_are_safe = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    starts_alphanumeric && all_are_safe && text.len() <= 63
}

fn is_valid_job_name(text: &str) -> bool {
    match text.split_once('@') {
        Some((base, user)) => is_valid_name(base) && is_valid_user_name(user),
        None => is_valid_name(text),
    }
}

pub(crate) fn is_valid_user_name(name: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    name.len() <= 63
        && name.starts_with(is_word)
        && name.chars().all(|c| is_word(c) || "-.@".contains(c))
}

/// The text of a name, ordered like a string. Clones share the text. Names are the keys of the
/// planner's maps, so their first bytes are also stored inline, where they are faster to compare.
#[derive(Clone)]
struct NameText {
    /// The first bytes as big-endian numbers, padded with zeros, which no name contains.
    prefix: (u64, u64),
    text: Arc<str>,
}

impl NameText {
    const PREFIX_BYTES: usize = 16;

    fn new(text: &str) -> Self {
        let mut bytes = [0; Self::PREFIX_BYTES];
        let len = text.len().min(Self::PREFIX_BYTES);
        bytes[..len].copy_from_slice(&text.as_bytes()[..len]);
        let prefix = u128::from_be_bytes(bytes);
        Self {
            prefix: ((prefix >> 64) as u64, prefix as u64),
            text: text.into(),
        }
    }
}

impl Ord for NameText {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match self.prefix.cmp(&other.prefix) {
            Ordering::Equal if self.text.len() >= Self::PREFIX_BYTES => self.text.cmp(&other.text),
            order => order,
        }
    }
}

impl PartialOrd for NameText {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for NameText {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for NameText {}

impl Hash for NameText {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl fmt::Debug for NameText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $is_valid:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(NameText);

        impl $name {
            /// Accepts 1 to 63 letters, digits, `-`, `_` or `.`, starting with a letter or digit,
            /// so that a name is always safe in a path and in a terminal.
            ///
            /// # Errors
            /// Returns [`BadName`] if `text` breaks this rule.
            pub fn new(text: &str) -> Result<Self, BadName> {
                if $is_valid(text) { Ok(Self(NameText::new(text))) } else { Err(BadName { name: text.to_owned() }) }
            }

            /// Returns the name as a string.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0.text
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

name!(
    /// A job's name; unique in a cluster. It ends with `@USER` if another user's job had the name
    /// first (ADR 54), and [`JobName::new`] accepts that suffix.
    JobName,
    is_valid_job_name
);
name!(
    /// The name that a worker registers under; unique in a cluster.
    WorkerName,
    is_valid_name
);

impl JobName {
    /// Parses a name that a user chooses, which cannot end with `@USER`.
    ///
    /// # Errors
    /// Returns [`BadName`] for an invalid name.
    pub fn unqualified(text: &str) -> Result<Self, BadName> {
        if text.contains('@') {
            Err(BadName {
                name: text.to_owned(),
            })
        } else {
            Self::new(text)
        }
    }

    /// Parses a reference to a job: `NAME`, `NAME@USER`, or its synonym `USER/NAME`.
    #[must_use]
    pub fn from_reference(text: &str) -> Option<Self> {
        match text.split_once('/') {
            Some((user, name)) => Self::unqualified(name).ok()?.with_user(user),
            None => Self::new(text).ok(),
        }
    }

    /// Returns the name without `@USER`.
    #[must_use]
    pub fn base(&self) -> Self {
        match self.as_str().split_once('@') {
            Some((base, _)) => Self(NameText::new(base)),
            None => self.clone(),
        }
    }

    /// Returns `ARRAY` if the name has the form of an array's job, `ARRAY-INDEX`.
    #[must_use]
    pub fn array_prefix(&self) -> Option<&str> {
        let base = self.as_str().split('@').next()?;
        let (prefix, index) = base.rsplit_once('-')?;
        index.parse::<u32>().is_ok().then_some(prefix)
    }

    /// Returns the name for a message that other users read, who must not learn the job's owner.
    #[must_use]
    pub fn anonymized(&self) -> String {
        match self.as_str().split_once('@') {
            Some((base, _)) => format!("{base}@*"),
            None => self.to_string(),
        }
    }

    /// Returns the user in `NAME@USER`.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.as_str().split_once('@').map(|(_, user)| user)
    }

    /// Returns `NAME@USER`, or `None` if no login can have that user name.
    #[must_use]
    pub fn with_user(&self, user: &str) -> Option<Self> {
        Self::new(&format!("{}@{user}", self.base())).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_ordered_like_their_text() {
        let stems = [0, 1, 7, 8, 14, 15, 16, 17].map(|len| "m".repeat(len));
        let texts = stems.map(|stem| ["a", "m", "m-", "z"].map(|end| format!("{stem}{end}")));
        let texts = texts.as_flattened();
        for (a, b) in texts.iter().flat_map(|a| texts.iter().map(move |b| (a, b))) {
            let first = JobName::new(a).unwrap();
            let second = JobName::new(b).unwrap();
            assert_eq!((first.cmp(&second), first == second), (a.cmp(b), a == b));
        }
    }

    #[test]
    fn reference_names_one_user_and_one_job() {
        for text in ["bob@x.org/train", "train@bob@x.org"] {
            let name = JobName::from_reference(text).unwrap();
            assert_eq!(name.base().as_str(), "train");
            assert_eq!(name.user(), Some("bob@x.org"));
            assert_eq!(name.anonymized(), "train@*");
            assert!(JobName::unqualified(text).is_err() && WorkerName::new(text).is_err());
        }
        for bad in [
            "a@", "@a", "/a", "a/", "../a", "a/b/c", "a/b@c", "a@..", "a@b+1",
        ] {
            assert_eq!(JobName::from_reference(bad), None, "{bad}");
        }
    }

    #[test]
    fn names_are_safe_in_paths_and_terminals() {
        assert!(JobName::new("digits-2.b_c").is_ok());
        for bad in [
            "",
            ".hidden",
            "a/b",
            "a b",
            "ä",
            "\u{1b}[2J",
            &"x".repeat(64),
        ] {
            assert!(JobName::new(bad).is_err(), "{bad:?}");
        }
    }
}
