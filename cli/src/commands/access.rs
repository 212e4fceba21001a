//! Commands that manage access to a secure cluster.

pub(crate) mod audit;
pub(crate) mod ca;
pub(crate) mod exposure;
pub(crate) mod login;
pub(crate) mod token;

use std::path::PathBuf;

use clap::Args;
use muster_local::identity::TOKEN_ENV_VAR;
use muster_proto::v1;
use muster_security::JoinToken;

use crate::failure::Failure;

/// The options that supply a join token. They are parsed here, because clap would print an invalid
/// value.
#[derive(Debug, Args)]
pub(crate) struct TokenArguments {
    /// A token from `muster token create`. Other users of this machine can see it in the process
    /// list, so prefer --token-file or MUSTER_TOKEN
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// Read the token from this file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl TokenArguments {
    /// Whether a token was specified on the command line.
    pub(crate) fn is_given(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// Returns the token from the command line, or else from `MUSTER_TOKEN` if `reads_variable`.
    pub(crate) fn read(&self, reads_variable: bool) -> Result<Option<JoinToken>, Failure> {
        let variable =
            std::env::var_os(TOKEN_ENV_VAR).filter(|text| reads_variable && !text.is_empty());
        let (source, text) = match (&self.token, &self.token_file, variable) {
            (Some(text), _, _) => ("--token".to_owned(), text.clone()),
            (_, Some(path), _) => {
                let source = format!("--token-file {}", path.display());
                let bytes = std::fs::read(path);
                let bytes =
                    bytes.map_err(|error| Failure::bad_input(format!("{source}: {error}")))?;
                (source, String::from_utf8_lossy(&bytes).into_owned())
            }
            (_, _, Some(text)) => (
                TOKEN_ENV_VAR.to_owned(),
                text.to_string_lossy().into_owned(),
            ),
            (None, None, None) => return Ok(None),
        };
        let token = text.parse().map(Some);
        token.map_err(|reason| Failure::bad_input(format!("{source}: {reason}")))
    }
}

/// Formats milliseconds since the epoch as an RFC 3339 time in UTC.
pub(crate) fn format_time(ms: u64) -> String {
    let Ok(time) = time::OffsetDateTime::from_unix_timestamp((ms / 1000).cast_signed()) else {
        return "never".to_owned();
    };
    let year = time.year();
    let month = u8::from(time.month());
    let day = time.day();
    let (hour, minute, second) = time.to_hms();
    format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

fn role_and_name(actor: Option<&v1::Actor>) -> (String, String) {
    let v1::Actor { role, name } = actor.cloned().unwrap_or_default();
    (role, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_in_utc() {
        assert_eq!(format_time(1_000_000_000_999), "2001-09-09T01:46:40Z");
        assert_eq!(format_time(u64::MAX), "never");
    }
}
