//! Asks a cluster for the jobs that match a name.

use muster_client::{Client, Code, Error};
use muster_runs::name_use::login_name;
use muster_runs::project::lookup::distance;

use super::precedence::{Caller, ClusterMatch, Query};

/// The answer of one cluster that all names of a command share. It is requested at most once.
#[derive(Debug, Default)]
pub(super) struct Listing {
    caller: Option<Caller>,
}

impl Listing {
    /// Returns the best match for a name, or `None` if the cluster has none.
    pub(super) async fn find(
        &mut self,
        client: &Client,
        query: &Query,
    ) -> Result<Option<ClusterMatch>, Error> {
        let mut unseen = None;
        let holder = match Box::pin(client.job(&query.reference)).await {
            Ok(job) => Some(job),
            Err(Error::Refused {
                code: Code::NotFound,
                ..
            }) => None,
            // The job is another user's, or several other users have one.
            Err(Error::Refused {
                code: Code::PermissionDenied | Code::InvalidArgument,
                ..
            }) => {
                unseen = Some(ClusterMatch::unseen(query));
                None
            }
            Err(error) => return Err(error),
        };
        let caller = match &mut self.caller {
            Some(caller) => caller,
            unknown => unknown.insert(Box::pin(identify(client)).await?),
        };
        let holder = holder.as_ref();
        let mut jobs = Vec::new();
        if !holder.is_some_and(|job| caller.is_settled(query, job)) {
            let matches = Box::pin(client.jobs_matching(query.to_filter())).await;
            jobs = unless_refused(matches)?.unwrap_or_default();
        }
        Ok(caller.choose(query, holder, &jobs).or(unseen))
    }

    /// Like [`Self::find`], but leaves an unknown name or a refusal to the request that follows.
    pub(super) async fn find_or_pass_on(
        &mut self,
        client: &Client,
        query: &Query,
    ) -> Result<ClusterMatch, Error> {
        let found = unless_refused(Box::pin(self.find(client, query)).await)?.flatten();
        Ok(found.unwrap_or_else(|| ClusterMatch::unseen(query)))
    }
}

async fn identify(client: &Client) -> Result<Caller, Error> {
    let login = unless_refused(login_name(client).await)?.flatten();
    Ok(Caller {
        is_logged_in: login.is_some(),
        user: login.unwrap_or_else(muster_client::user_name),
        distance_to: distance,
    })
}

/// Turns a refusal into `None`. The request that follows the lookup reports it in its own terms.
pub(crate) fn unless_refused<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Refused { .. }) => Ok(None),
        result => result.map(Some),
    }
}
