//! Finds out whose job has a name. On a secure cluster, each user has their own names (ADR 54).

use muster_client::{Client, Code, Error};
use muster_proto::v1;

/// The use of a job name, from the current user's point of view.
#[derive(Debug)]
pub enum NameUse {
    /// The job that a submission with this name would continue.
    Own(Box<v1::JobView>),
    /// Only other users have such a job.
    Taken,
    Free,
}

impl NameUse {
    /// Asks the cluster about a name.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not answer, or refuses the request.
    pub async fn find(client: &Client, name: &str) -> Result<Self, Error> {
        let job = match client.job(name).await {
            Ok(job) => job,
            Err(Error::Refused {
                code: Code::NotFound,
                ..
            }) => return Ok(Self::Free),
            // The job is another user's, or the name is ambiguous.
            Err(Error::Refused {
                code: Code::PermissionDenied | Code::InvalidArgument,
                ..
            }) => return Ok(Self::Taken),
            Err(error) => return Err(error),
        };
        Ok(match login_name(client).await? {
            Some(user) if user != job.owner => Self::Taken,
            _ => Self::Own(Box::new(job)),
        })
    }
}

/// Returns the current user's name on a secure cluster.
///
/// # Errors
/// Returns an error if the coordinator does not answer, or refuses the request.
pub async fn login_name(client: &Client) -> Result<Option<String>, Error> {
    Ok(client.who_am_i().await?.actor.map(|actor| actor.name))
}

/// Returns a filter that passes the jobs with any of these names, and few others.
#[must_use]
pub fn filter_for<'a>(names: impl IntoIterator<Item = &'a str>) -> v1::JobFilter {
    let bases = names.into_iter().filter_map(|name| name.split('@').next());
    let prefix = bases.reduce(|prefix, name| {
        let mut ends = (0..=prefix.len()).rev();
        let common = ends.find_map(|end| prefix.get(..end).filter(|it| name.starts_with(it)));
        common.unwrap_or_default()
    });
    v1::JobFilter {
        prefix: prefix.unwrap_or_default().to_owned(),
        ..v1::JobFilter::default()
    }
}
