//! Parses the location of a store: a path, or a URL such as `s3://bucket/prefix`.

use std::fmt;
use std::path::PathBuf;

use crate::error::{Error, invalid};

/// A validated location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Folder(PathBuf),
    Bucket(BucketUrl),
}

/// The kind of object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    S3,
    Google,
    Azure,
}

/// A prefix in a bucket. As in the AWS CLI, the prefix is literal and not percent-encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BucketUrl {
    pub(crate) service: Service,
    scheme: String,
    pub(crate) bucket: String,
    /// The prefix, without a slash at either end.
    pub(crate) prefix: String,
}

impl BucketUrl {
    /// Returns the URL of the whole bucket.
    pub(crate) fn root(&self) -> String {
        format!("{}://{}", self.scheme, self.bucket)
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.prefix.as_str() {
            "" => formatter.write_str(&self.root()),
            prefix => write!(formatter, "{}/{prefix}", self.root()),
        }
    }
}

impl Location {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|first: char| first.is_ascii_alphabetic())
                && consists_of(scheme, "+-.")
        };
        let url = text.split_once("://");
        let Some((scheme, rest)) = url.filter(|(scheme, _)| is_scheme(scheme)) else {
            return Ok(Self::Folder(text.into()));
        };
        Self::parse_url(scheme, rest).map_err(|problem| {
            // A password precedes the last `@`, and a signature follows the first `?`.
            let shown = match rest.rsplit_once('@') {
                Some((before, _)) if before.contains('?') => "***".to_owned(),
                Some((_, after)) => format!("***@{after}"),
                None => rest.to_owned(),
            };
            let shown = shown.split('?').next().unwrap_or_default();
            Error {
                action: "use",
                location: format!("{scheme}://{}", shown.escape_debug()),
                cause: invalid(problem),
            }
        })
    }

    fn parse_url(scheme: &str, rest: &str) -> Result<Self, String> {
        const USE_VARIABLES: &str = "a URL is stored and shown with the job, so pass credentials \
             and settings in environment variables, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL";
        let service = match scheme {
            "file" if rest.starts_with('/') => return Ok(Self::Folder(rest.into())),
            "file" => return Err("expected an absolute path, as in file:///data".to_owned()),
            "s3" | "s3a" => Service::S3,
            "gs" | "gcs" => Service::Google,
            "az" | "azure" | "abfs" | "abfss" | "adl" => Service::Azure,
            _ => {
                return Err(format!(
                    "unknown URL scheme {scheme:?}; expected s3://, gs://, az://, file:// or a path"
                ));
            }
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        // Azure names a container as `container@account.dfs.core.windows.net`.
        let punctuation = match service {
            Service::Azure => "-_.@$",
            Service::S3 | Service::Google => "-_.",
        };
        if bucket.contains(':') || service != Service::Azure && bucket.contains('@') {
            return Err(format!(
                "the URL has a user, a password or a port; {USE_VARIABLES}"
            ));
        }
        if rest.contains('?') {
            return Err(format!("the URL has a query; {USE_VARIABLES}"));
        }
        if bucket.trim_matches('.').is_empty() || !consists_of(bucket, punctuation) {
            return Err(format!(
                "expected the name of a bucket, as in {scheme}://bucket/folder"
            ));
        }
        let parts: Vec<&str> = prefix.split('/').filter(|part| !part.is_empty()).collect();
        let is_invalid =
            |part: &&str| matches!(*part, "." | "..") || part.contains(char::is_control);
        if parts.iter().any(is_invalid) {
            return Err("expected a URL without \".\", \"..\" or control characters".to_owned());
        }
        Ok(Self::Bucket(BucketUrl {
            service,
            scheme: scheme.to_owned(),
            bucket: bucket.to_owned(),
            prefix: parts.join("/"),
        }))
    }

    /// Splits off the last part, which names one object. Returns `None` if there is none.
    pub(crate) fn split_name(self) -> Option<(Self, String)> {
        match self {
            Self::Folder(path) => {
                let name = path.file_name()?.to_str()?.to_owned();
                Some((Self::Folder(path.parent()?.to_owned()), name))
            }
            Self::Bucket(url) => {
                let split = url.prefix.rsplit_once('/');
                let (prefix, name) = split.unwrap_or(("", url.prefix.as_str()));
                let prefix = prefix.to_owned();
                let name = name.to_owned();
                (!name.is_empty()).then_some((Self::Bucket(BucketUrl { prefix, ..url }), name))
            }
        }
    }
}

/// Whether `text` has only ASCII letters, digits and `punctuation`.
pub(crate) fn consists_of(text: &str, punctuation: &str) -> bool {
    let mut characters = text.chars();
    characters.all(|character| character.is_ascii_alphanumeric() || punctuation.contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn show(text: &str) -> String {
        match Location::parse(text) {
            Ok(Location::Folder(path)) => format!("folder {}", path.display()),
            Ok(Location::Bucket(url)) => format!("{:?} {url}", url.service),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn paths_and_urls_are_told_apart() {
        assert_eq!(show("runs/a://b"), "folder runs/a://b");
        assert_eq!(show("file:///runs"), "folder /runs");
        assert_eq!(show("s3://b//x/"), "S3 s3://b/x");
        assert_eq!(show("gcs://b"), "Google gcs://b");
        let azure = "abfss://c@a.dfs.core.windows.net/x";
        assert_eq!(show(azure), format!("Azure {azure}"));
    }

    #[test]
    fn invalid_urls_are_refused_without_showing_their_secrets() {
        for (text, problem) in [
            ("ftp://user:hunter2@host/x", "unknown URL scheme \"ftp\""),
            ("s3://key:hunter2/more@b/x", "a password"),
            ("az://c/x?sig=hunter2", "a query"),
            ("az://c/x?user=a@b&sig=hunter2", "a query"),
            ("s3:///x", "the name of a bucket"),
            ("s3://b/../x", "without \".\""),
            ("file://runs", "an absolute path"),
        ] {
            let shown = show(text);
            assert!(shown.contains(problem), "{text}: {shown}");
            assert!(!shown.contains("hunter2"), "{text}: {shown}");
        }
    }
}
