//! An override of one key, usually from the command line. [`super::reader`] merges overrides into
//! the file's values.

use crate::job::error::{Error, escaped, quoted};

/// One `--set section.key=value` argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    pub(super) path: String,
    pub(super) text: String,
    origin: Origin,
}

/// The source of an override, for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// Text that is printed before the key.
    Prefix(&'static str),
    /// A command-line option that is printed instead of the key.
    Flag(&'static str),
}

impl Override {
    /// Parses `train.seed=7`. The value is TOML, or a bare string if it is not valid TOML.
    ///
    /// # Errors
    /// Returns an error if there is no `=` or no key before it. Unknown keys are detected later, in
    /// [`JobDraft::parse`](super::JobDraft::parse).
    pub fn parse(text: &str) -> Result<Self, Error> {
        match text.split_once('=') {
            Some((path, value)) if !path.trim().is_empty() => Ok(Self {
                path: path.trim().to_owned(),
                text: value.trim().to_owned(),
                origin: Origin::Prefix("--set"),
            }),
            _ => Err(Error::new(
                "--set",
                format!(
                    "invalid override {}; expected section.key=value, e.g. --set train.seed=7",
                    quoted(text)
                ),
            )),
        }
    }

    /// Creates an override that was inferred from the data file.
    #[must_use]
    pub fn inferred(path: impl AsRef<str>, text: &str) -> Self {
        Self {
            path: path.as_ref().to_owned(),
            text: text.to_owned(),
            origin: Origin::Prefix("the data file's"),
        }
    }

    /// Creates an override inherited from the saved model that the job starts from.
    #[must_use]
    pub fn inherited(path: impl AsRef<str>, text: &str) -> Self {
        Self {
            origin: Origin::Prefix("the saved model's"),
            ..Self::inferred(path, text)
        }
    }

    /// Creates an override for a command-line option that sets one key, such as `--priority`.
    #[must_use]
    pub fn for_flag(flag: &'static str, path: impl AsRef<str>, text: &str) -> Self {
        Self {
            origin: Origin::Flag(flag),
            ..Self::inferred(path, text)
        }
    }

    /// Returns the location to show in error messages.
    pub(super) fn location(&self) -> String {
        match self.origin {
            Origin::Prefix(prefix) => format!("{prefix} {}", escaped(&self.path)),
            Origin::Flag(flag) => flag.to_owned(),
        }
    }
}

impl std::str::FromStr for Override {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}
