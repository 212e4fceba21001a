//! A registry's refusal of too many requests. Docker Hub counts the manifest requests of anonymous
//! users by address, so all machines behind one address share a quota.

use std::time::{Duration, SystemTime};
use std::{fmt, io};

use super::ImageReference;
use super::authentication::{PASSWORD_ENV_VAR, USERNAME_ENV_VAR};

/// The error for an exhausted quota of requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateLimit {
    registry: String,
    /// The wait that the registry has asked for.
    pub retry_after: Option<Duration>,
}

impl RateLimit {
    /// Creates the error for the registry of `image`.
    #[must_use]
    pub fn new(image: &ImageReference, retry_after: Option<Duration>) -> Self {
        Self {
            registry: image.registry().to_owned(),
            retry_after,
        }
    }

    /// Returns the limit that has caused an error of [`inspect`](super::inspect).
    #[must_use]
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the rate limit of {} is reached", self.registry)?;
        match self.retry_after.map(|wait| wait.as_secs()) {
            None => {}
            Some(seconds @ ..120) => write!(f, " for the next {seconds} s")?,
            Some(seconds) => write!(f, " for the next {} min", seconds.div_ceil(60))?,
        }
        write!(
            f,
            "; machines behind one address share it, so log in with {USERNAME_ENV_VAR} and \
             {PASSWORD_ENV_VAR} (on a cluster, pass both with --secret), or use a mirror"
        )
    }
}

impl std::error::Error for RateLimit {}

/// Parses a `Retry-After` header, which has a number of seconds or a date: RFC 9110 §10.2.3.
pub(super) fn parse_retry_after(value: &str, now: SystemTime) -> Option<Duration> {
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = httpdate::parse_http_date(value).ok()?;
    Some(date.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        for (value, expected_s) in [
            ("21600", Some(21_600)),
            ("Thu, 01 Jan 1970 00:01:30 GMT", Some(30)),
            ("Thu, 01 Jan 1970 00:00:30 GMT", Some(0)),
            ("-1", None),
            ("soon", None),
        ] {
            let expected = expected_s.map(Duration::from_secs);
            assert_eq!(parse_retry_after(value, now), expected, "{value}");
        }
    }
}
