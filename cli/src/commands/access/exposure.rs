//! Determines whether a cluster admits callers without a login, for `muster doctor` and the
//! dashboard's banner.

use std::time::Duration;

use muster_client::{Client, Code, Error, Options};

/// The timeout for each further member's response.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The callers that a cluster admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exposure {
    /// Only callers with a login.
    Secure,
    /// Everyone, because a secure coordinator runs with `--allow-plaintext`.
    AllowsPlaintext,
    /// Processes on the coordinator's machine.
    Loopback,
    /// Everyone who can reach a network address.
    Open,
}

impl Exposure {
    /// Asks the coordinators. Members that do not respond are not considered.
    pub(crate) async fn ask(client: &Client) -> Result<Self, Error> {
        let (identity, group) = tokio::join!(client.who_am_i(), client.group());
        let is_secure = match identity {
            Ok(reply) if reply.actor.is_some() && !reply.is_secure => {
                return Ok(Self::AllowsPlaintext);
            }
            Ok(reply) => reply.is_secure,
            // With `--allow-plaintext`, only the RPCs about identities require a login.
            Err(Error::Refused {
                code: Code::Unauthenticated,
                ..
            }) if group.is_ok() => {
                return Ok(Self::AllowsPlaintext);
            }
            Err(error) => return Err(error),
        };
        // A worker's login may not list the members.
        let group = group.unwrap_or_default();
        if !is_secure {
            let mut is_loopback = client.is_on_this_machine().await;
            for member in &group.members {
                is_loopback = is_loopback && resolves_to_loopback(&member.address).await;
            }
            return Ok(if is_loopback {
                Self::Loopback
            } else {
                Self::Open
            });
        }
        for member in group.members.iter().filter(|member| member.id != group.id) {
            let options = Options {
                timeout: MEMBER_TIMEOUT,
                ..Options::default()
            };
            let addresses = vec![member.address.clone()];
            let member = Client::with_connector(addresses, options, client.connector())?;
            if member.who_am_i().await.is_ok_and(|reply| !reply.is_secure) {
                return Ok(Self::AllowsPlaintext);
            }
        }
        Ok(Self::Secure)
    }

    /// Returns the problem and its remedy, if unauthenticated callers can use the cluster.
    pub(crate) fn problem(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Secure | Self::Loopback => None,
            Self::Open => Some((
                "open: anyone who can reach a coordinator can run commands on the workers",
                "start the coordinators with --secure, and add --allow-plaintext until every worker has a token",
            )),
            Self::AllowsPlaintext => Some((
                "not secure yet: anyone who can reach a coordinator can run commands on the workers",
                "restart every coordinator without --allow-plaintext once every worker has a token",
            )),
        }
    }

    /// Returns the text of the dashboard's banner, if it needs one.
    pub(crate) fn banner(self) -> Option<String> {
        let (problem, remedy) = self.problem()?;
        Some(format!(
            "This cluster is {problem}. To secure it, {remedy}."
        ))
    }
}

pub(crate) async fn resolves_to_loopback(address: &str) -> bool {
    let resolved = tokio::net::lookup_host(address).await;
    resolved.is_ok_and(|mut resolved| resolved.all(|address| address.ip().is_loopback()))
}
