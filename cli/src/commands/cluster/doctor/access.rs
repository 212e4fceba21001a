//! Checks whether a cluster is secure, and whether this user can log in to it.

use muster_client::{Client, Code, Error};
use muster_security::{Actor, Login, Mismatch, Role};

use super::finding::{Finding, fail, ok, warn};
use crate::commands::access::exposure::Exposure;

const CHECK: &str = "security";

/// The outcome of calling a cluster with this user's login, if there is one.
#[derive(Clone, Debug)]
pub(super) enum Access {
    /// The cluster admits this user, with this identity.
    Admitted(Exposure, Option<Actor>),
    /// The cluster is secure, and this user has no login for it.
    NoLogin,
    /// The cluster refuses this user's login, for this reason.
    Refused(String),
    /// The coordinator at this address fails the TLS handshake.
    Untrusted(String, Mismatch),
}

impl Access {
    /// Calls the coordinators. Returns an error if none responds.
    pub(super) async fn ask(client: &Client, addresses: &[String]) -> Result<Self, Error> {
        let exposure = Exposure::ask(client).await;
        let connector = client.connector();
        let login = connector.login();
        let error = match exposure {
            Ok(exposure) => return Ok(Self::Admitted(exposure, login.map(Login::actor).cloned())),
            Err(error) => error,
        };
        for address in addresses {
            match muster_security::probe(address, login.map(Login::root)).await {
                Some(Mismatch::Plaintext) if login.is_none() => {}
                Some(mismatch) => return Ok(Self::Untrusted(address.clone(), mismatch)),
                None => {}
            }
        }
        match error {
            Error::Refused {
                code: Code::Unauthenticated,
                reason,
            } => Ok(login.map_or(Self::NoLogin, |_| Self::Refused(reason))),
            error => Err(error),
        }
    }

    /// Whether this user may ask the coordinator for its time.
    pub(super) fn can_read(&self) -> bool {
        let is_worker = |actor: &Actor| actor.role == Role::Worker;
        matches!(self, Self::Admitted(_, actor) if !actor.as_ref().is_some_and(is_worker))
    }

    pub(super) fn finding(&self) -> Finding {
        let log_in =
            "run `muster login HOST:PORT --token TOKEN` with a token from this cluster's admin";
        match self {
            Self::Admitted(exposure, actor) => match (exposure.problem(), actor) {
                (Some((problem, remedy)), _) => {
                    warn(CHECK, format!("the cluster is {problem}"), remedy)
                }
                (None, Some(actor)) => ok(
                    CHECK,
                    format!("the cluster is secure; logged in as {actor}"),
                ),
                (None, None) => ok(CHECK, "the cluster is open, but only on a loopback address"),
            },
            Self::NoLogin => warn(
                CHECK,
                "the cluster is secure, and this user has no login for it",
                format!("{log_in}; a worker needs only `muster worker --token TOKEN`"),
            ),
            Self::Refused(reason) => fail(CHECK, reason.clone(), log_in),
            Self::Untrusted(address, Mismatch::ForeignCluster | Mismatch::UnknownToken) => fail(
                CHECK,
                format!("this user's login belongs to another cluster than the one at {address}"),
                format!("check --coordinator and MUSTER_LOGIN, or {log_in}"),
            ),
            Self::Untrusted(address, Mismatch::Plaintext) => fail(
                CHECK,
                format!("this user has a login for {address}, but that coordinator is open"),
                "start it with --secure, or run `muster logout` if it is meant to be open",
            ),
            Self::Untrusted(address, Mismatch::Clock(problem)) => fail(
                CHECK,
                format!("by this machine's clock, the certificate of {address} {problem}"),
                "the clocks are too far apart for TLS: run chrony or systemd-timesyncd on both machines",
            ),
            Self::Untrusted(address, Mismatch::Invalid(problem)) => fail(
                CHECK,
                format!("the certificate of {address} is invalid: {problem}"),
                "check that this is a coordinator's address",
            ),
        }
    }
}
