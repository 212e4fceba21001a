//! An override of one key, usually from the command line. [`super::reader`] merges overrides into
//! the file's values.

use crate::job::error::{Error, escaped, quoted};

/// One `--set section.key=value` argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    pub(super) path: String,
    pub(super) text: String,
    /// The source of the override, printed before the key in error messages.
    origin: &'static str,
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
                origin: "--set",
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
    pub fn inferred(path: &str, text: &str) -> Self {
        Self {
            path: path.to_owned(),
            text: text.to_owned(),
            origin: "the data file's",
        }
    }

    /// Creates an override inherited from the saved model that the job starts from.
    #[must_use]
    pub fn inherited(path: &str, text: &str) -> Self {
        Self {
            origin: "the saved model's",
            ..Self::inferred(path, text)
        }
    }

    /// Returns the location to show in error messages.
    pub(super) fn location(&self) -> String {
        format!("{} {}", self.origin, escaped(&self.path))
    }
}

impl std::str::FromStr for Override {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}
