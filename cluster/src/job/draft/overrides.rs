//! One key set on the command line. How it meets the file is in [`super::reading`].

use crate::job::error::{Error, plain, quoted};

/// One `--set section.key=value` of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    pub(super) path: String,
    pub(super) text: String,
    /// Who says it, as it stands before the key in messages.
    origin: &'static str,
}

impl Override {
    /// Reads `train.seed=7`. The value is TOML, or a bare string where it is no TOML.
    ///
    /// # Errors
    /// When there is no `=` or no key before it. Whether the key is known is asked later, in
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
                    "{} is no override; expected section.key=value, e.g. --set train.seed=7",
                    quoted(text)
                ),
            )),
        }
    }

    /// What a look at the data file says of a key.
    #[must_use]
    pub fn found(path: &str, text: &str) -> Self {
        Self {
            path: path.to_owned(),
            text: text.to_owned(),
            origin: "the data file's",
        }
    }

    /// What the model that a job starts from says of a key.
    #[must_use]
    pub fn inherited(path: &str, text: &str) -> Self {
        Self {
            origin: "the saved model's",
            ..Self::found(path, text)
        }
    }

    /// What messages call it.
    pub(super) fn place(&self) -> String {
        format!("{} {}", self.origin, plain(&self.path))
    }
}

impl std::str::FromStr for Override {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}
